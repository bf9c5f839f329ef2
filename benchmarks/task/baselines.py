"""Baselines of the task benchmark that need no fleet: TRL in one process, and the untuned model."""

from __future__ import annotations

import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

import torch
from huggingface_hub import constants as hub_constants

from benchmarks.task.data import Example, read_chats, write_chats
from benchmarks.train.finetune import rows_in_training_order, sft_trainer
from moe_fragment import Recipe
from moe_fragment.data.tokenizer import run_tokenizer
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.sweep.exact_match import Scores, load_for_scoring, score_examples
from moe_fragment.sweep.scores import read_test_examples

_PROMPTED_LENGTH = 2048


def describe_labels(train: Iterable[Example]) -> str:
    """Return a system message that lists all intents and their slots, and shows the format on one example."""
    examples = list(train)
    slots: dict[str, set[str]] = defaultdict(set)
    for example in examples:
        arguments = example.answer.partition("(")[2].split("; ")
        slots[example.intent].update(argument.partition("=")[0] for argument in arguments if "=" in argument)
    lines = ["Reply with the intent of the user's request, and nothing else."]
    if any(slots.values()):
        lines.append(
            "Add the slots that the request fills, in its order and words: Intent(slot=value; slot=value)."
        )
    lines.append("The choices are:")
    lines += [
        f"{intent}({'; '.join(sorted(names))})" if names else intent
        for intent, names in sorted(slots.items())
    ]
    lines += [f"Example request: {examples[0].request}", f"Example reply: {examples[0].answer}"]
    return "\n".join(lines)


def untuned(recipe: Recipe, test_file: Path, at_most: int) -> Scores:
    """Score the base model, with the labels of the neighbouring `train.jsonl` in its system message."""
    system = describe_labels(read_chats(test_file.with_name("train.jsonl")))
    data = recipe.data.model_copy(update={"sequence_length": _PROMPTED_LENGTH})
    with tempfile.TemporaryDirectory() as directory:
        prompted = Path(directory, test_file.name)
        write_chats(prompted, read_chats(test_file), system)
        examples = read_test_examples(recipe.model_copy(update={"data": data}), str(prompted), at_most)
    assert recipe.model.pretrained is not None
    return score_examples(load_for_scoring(recipe.model.pretrained), examples)


def trl(recipe: Recipe, test_file: Path, at_most: int) -> Scores:
    """Train with SFTTrainer on the recipe's batches, initial adapters and schedule, and score the merged model."""
    hub_constants.HF_HUB_DISABLE_TELEMETRY = True  # TRL reports its use by default
    examples = read_test_examples(recipe, str(test_file), at_most)
    chats = [row["messages"] for row in rows_in_training_order(recipe)]
    rows = [{"prompt": chat[:-1], "completion": chat[-1:]} for chat in chats]
    trainer = sft_trainer(recipe, rows, run_tokenizer(recipe.data))
    trainer.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(
        trainer.create_optimizer(),
        lambda step: learning_rate(recipe.train, step) / recipe.train.learning_rate,
    )
    trainer.train()
    # Saving removes TRL's changes to the model's forward pass. Like the fleet's exports, the files are in bf16.
    with tempfile.TemporaryDirectory(dir=recipe.out) as directory:
        trainer.model.merge_and_unload().bfloat16().save_pretrained(directory)
        return score_examples(load_for_scoring(directory), examples)


BASELINES: dict[str, Callable[[Recipe, Path, int], Scores]] = {
    "untuned": untuned,
    "trl": trl,
}
