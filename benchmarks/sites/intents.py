"""The screening task: LoRA teaches distilgpt2 to name the intent of a short BANKING77 question.

To save time, the vocabulary holds only the tokens of the data, and several examples share a sequence without attending
to each other.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import peft
import torch
import torch.nn.functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.sites.simulation import Backward
from benchmarks.task.data import convert
from moe_fragment.models.lora import initial_factor

MODEL = "distilbert/distilgpt2"
MAX_CHARACTERS = 60
SCORED_EXAMPLES = {"validation": 600, "test": 1500}
_EXAMPLES_PER_PASS = 8


class Row(NamedTuple):
    """The tokens of an example."""

    prompt: list[int]
    answer: list[int]


class Score(NamedTuple):
    """The loss per answer token, and the fraction of answers that greedy decoding reproduces."""

    loss: float
    accuracy: float


class IntentModel:
    """The pretrained model with adapters of rank 16, and the tokenized splits of the published folder `source`."""

    def __init__(self, source: Path) -> None:
        self.splits, vocabulary = _tokenize(source)
        model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
        embedding = model.get_input_embeddings()
        embedding.weight = torch.nn.Parameter(embedding.weight[vocabulary])
        self._head = embedding.weight
        config = peft.LoraConfig(
            r=16, lora_alpha=32, target_modules=["c_attn", "c_proj", "c_fc"], fan_in_fan_out=True
        )
        self._decoder = peft.inject_adapter_in_model(config, model.transformer).eval()
        self._factors = {
            name: factor for name, factor in self._decoder.named_parameters() if factor.requires_grad
        }

    def initial_weights(self, seed: int) -> torch.Tensor:
        """Return new adapters, initialized as in a recipe."""
        return parameters_to_vector(
            initial_factor(name, factor.shape, seed) for name, factor in self._factors.items()
        )

    def backward(self, weights: torch.Tensor, rows: Sequence[Row]) -> Backward:
        """Return the summed loss of the answers in `rows`, with its gradient."""
        factors = list(self._factors.values())
        loss = 0.0
        gradient = torch.zeros_like(weights)
        for logits, targets in self._predict(weights, rows):
            part = F.cross_entropy(logits, targets, reduction="sum")
            gradient += parameters_to_vector(torch.autograd.grad(part, factors))
            loss += part.item()
        return Backward(loss, sum(len(row.answer) for row in rows), gradient)

    @torch.no_grad()
    def score(self, weights: torch.Tensor, split: str) -> Score:
        """Score the first examples of the split `validation` or `test`."""
        rows = self.splits[split][: SCORED_EXAMPLES[split]]
        losses = []
        matches = []
        for logits, targets in self._predict(weights, rows):
            losses.append(F.cross_entropy(logits, targets, reduction="none"))
            matches.append(logits.argmax(-1) == targets)
        answers = torch.cat(matches).split([len(row.answer) for row in rows])
        return Score(torch.cat(losses).mean().item(), sum(bool(one.all()) for one in answers) / len(rows))

    def _predict(
        self, weights: torch.Tensor, rows: Sequence[Row]
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the logits and the targets of the answer tokens, for a few rows at a time."""
        vector_to_parameters(weights, self._factors.values())
        for start in range(0, len(rows), _EXAMPLES_PER_PASS):
            tokens: list[int] = []
            positions: list[int] = []
            predicting: list[int] = []
            targets: list[int] = []
            for prompt, answer in rows[start : start + _EXAMPLES_PER_PASS]:
                tokens += prompt + answer[:-1]
                positions += range(len(prompt) + len(answer) - 1)
                predicting += range(len(tokens) - len(answer), len(tokens))
                targets += answer
            # transformers starts a new document wherever the positions restart.
            output = self._decoder(
                input_ids=torch.tensor([tokens]), position_ids=torch.tensor([positions]), use_cache=False
            )
            yield F.linear(output.last_hidden_state[0, predicting], self._head), torch.tensor(targets)


class IntentTask:
    """One seed's adapters and batches. A step has the same examples with any number of sites."""

    def __init__(self, model: IntentModel, *, seed: int, steps: int, batch: int, sites: int) -> None:
        self.initial_weights = model.initial_weights(seed)
        self.group_sizes = [len(self.initial_weights)]
        self._model = model
        self._batch = batch
        self._sites = sites
        generator = random.Random(seed)
        train = model.splits["train"]
        epochs = (generator.sample(train, len(train)) for _ in itertools.count())
        self._rows = list(itertools.islice(itertools.chain.from_iterable(epochs), steps * batch))

    def backward(self, weights: torch.Tensor, step: int, site: int) -> Backward:
        """Run a site's part of the batch of the zero-based `step`."""
        rows = self._rows[step * self._batch : (step + 1) * self._batch]
        return self._model.backward(weights, rows[site :: self._sites])


def _tokenize(source: Path) -> tuple[dict[str, list[Row]], list[int]]:
    """Return the rows of each split, and the original ID of each of their tokens."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    examples = convert(source)
    new_ids: dict[int, int] = {}

    def encode(line: str) -> list[int]:
        return [new_ids.setdefault(token, len(new_ids)) for token in tokenizer(f"{line}\n").input_ids]

    splits = {
        split: [
            Row(encode(example.request), encode(example.answer.replace("_", " ")))
            for example in examples[split]
            if len(example.request) < MAX_CHARACTERS
        ]
        for split in ("train", *SCORED_EXAMPLES)
    }
    return splits, list(new_ids)
