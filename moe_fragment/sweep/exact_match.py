"""Scores supervised examples with a plain transformers model: the loss and the exact match of each answer.

Greedy decoding gives an answer exactly if each of its tokens is the most likely one after the preceding tokens. One
forward pass therefore suffices, and nothing is generated. The same text in another tokenization does not count.

Shape suffixes: B examples, S positions, T answer tokens, V vocabulary.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch.nn.utils.rnn import pad_sequence
from tqdm import tqdm

from moe_fragment.data.batch import IGNORED, Batch
from moe_fragment.models.attention.sdpa_backends import avoid_cudnn_attention
from moe_fragment.models.pretrained.progress_bars import progress_bar_options

_BATCH_TOKENS = 1024
"""Maximum number of tokens in a forward pass of several examples, which bounds the size of the logits."""


@dataclass(frozen=True)
class Scores:
    """A model's results on a test set, with one entry per example."""

    losses: list[float]
    """The summed cross-entropy of the answer's tokens, in nats."""
    tokens: list[int]
    """The number of answer tokens."""
    exact: list[bool]
    """Whether greedy decoding gives the answer. In a conversation, every assistant turn must match."""

    @property
    def loss(self) -> float:
        """The mean loss per answer token."""
        return sum(self.losses) / sum(self.tokens)

    @property
    def accuracy(self) -> float:
        """The fraction of examples that are answered exactly."""
        return sum(self.exact) / len(self.exact)

    def columns(self) -> dict[str, float]:
        """Return the results by their column in a sweep's table."""
        return {"test_loss": self.loss, "accuracy": self.accuracy, "test_examples": len(self.exact)}


def load_for_scoring(name: str | Path, *, quiet: bool = False) -> Any:
    """Load a model onto this machine's GPUs in its own dtype, or onto the CPU in fp32."""
    from transformers import AutoModelForCausalLM

    with progress_bar_options(disable=quiet or None, leave=False):
        if torch.cuda.is_available():
            return AutoModelForCausalLM.from_pretrained(name, dtype="auto", device_map="auto")
        return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


@torch.no_grad()
@avoid_cudnn_attention()
def score_examples(model: Any, examples: Sequence[Batch], *, quiet: bool = False) -> Scores:
    """Score `examples`, each of which is a batch of one unpadded sequence, with a model in evaluation mode."""
    start, prefix_cache = _run_shared_prefix(model, examples)
    inputs = [example.input_ids[0, start:] for example in examples]
    labels = [example.labels[0, start:] for example in examples]
    losses = [0.0] * len(examples)
    exact = [False] * len(examples)
    with tqdm(total=len(examples), desc="test", unit="example", leave=False, disable=quiet or None) as bar:
        for indices in _batches([len(row) for row in inputs], start):
            # Causal attention never sees padding on the right.
            ids_BS = pad_sequence([inputs[index] for index in indices], batch_first=True)
            output = model(ids_BS.to(model.device), **_cache_arguments(model, prefix_cache, len(indices)))
            for index, logits_SV in zip(indices, output.logits, strict=True):
                labels_S = labels[index].to(logits_SV.device)
                positions_T = (labels_S != IGNORED).nonzero().flatten()
                logits_TV = logits_SV[positions_T].float()
                losses[index] = F.cross_entropy(logits_TV, labels_S[positions_T], reduction="sum").item()
                exact[index] = logits_TV.argmax(-1).equal(labels_S[positions_T])
            bar.update(len(indices))
    return Scores(losses, [example.tokens for example in examples], exact)


def _run_shared_prefix(model: Any, examples: Sequence[Batch]) -> tuple[int, Any]:
    """Return the length and the key-value cache of the prompt tokens with which all examples start.

    A system message is thus computed only once. Returns (0, None) unless the model has a plain key-value cache.
    """
    from transformers.cache_utils import DynamicCache, DynamicLayer

    shortest_prompt = min(int(example.targets[0][0]) for example in examples)
    ids_BS = torch.cat([example.input_ids[:, :shortest_prompt] for example in examples])
    length = int((ids_BS == ids_BS[0]).all(0).cumprod(0).sum())
    if not length:
        return 0, None
    output = model(ids_BS[:1, :length].to(model.device), use_cache=True)
    cache = output["cache"] if "cache" in output else output.get("past_key_values")
    if type(cache) is not DynamicCache or any(type(layer) is not DynamicLayer for layer in cache.layers):
        return 0, None
    return length, cache


def _cache_arguments(model: Any, prefix_cache: Any, rows: int) -> dict[str, Any]:
    """Return the arguments with which each row of a forward pass continues after the shared prefix."""
    if prefix_cache is None:
        return {"use_cache": False}
    cache = copy.deepcopy(prefix_cache)
    cache.batch_repeat_interleave(rows)
    # The name depends on the version of transformers.
    name = "cache" if "cache" in inspect.signature(model.forward).parameters else "past_key_values"
    return {name: cache, "use_cache": True}


def _batches(lengths: Sequence[int], cached: int) -> Iterator[list[int]]:
    """Group the indices of examples with similar lengths. The longest come first, so a lack of memory shows early."""
    order = sorted(range(len(lengths)), key=lambda index: -lengths[index])
    first = 0
    while first < len(order):
        # Each example has its own copy of the cached tokens, but these need no logits.
        size = max(1, _BATCH_TOKENS // (lengths[order[first]] + cached // 8))
        yield order[first : first + size]
        first += size
