"""Convert SNIPS or BANKING77 to the conversations that the task benchmark reads.

The source is one of these folders:

* `2017-06-custom-intent-engines` of github.com/sonos/nlu-benchmark (SNIPS; Coucke et al., 2018; CC0)
* `banking_data` of github.com/PolyAI-LDN/task-specific-datasets (BANKING77; Casanueva et al., 2020; CC BY 4.0)
* a folder with single-turn conversations in `train.jsonl` and `test.jsonl`

A tenth of the training examples becomes `validation.jsonl`. The others are written to `train.jsonl`, and again to
`alpha.jsonl` and `beta.jsonl`, which have no intent in common.
"""

from __future__ import annotations

import argparse
import csv
import hashlib
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

SYSTEM = "Parse."
"""A short system message. Without one, Granite's template adds about 44 tokens to every example."""
VALIDATION_FRACTION = 0.1


class Example(NamedTuple):
    """A request and its answer, which is an intent with optional slots: `Intent(slot=value; slot=value)`."""

    request: str
    answer: str

    @property
    def intent(self) -> str:
        return self.answer.partition("(")[0]


def read_chats(path: Path) -> Iterator[Example]:
    """Yield the last exchange of each conversation in a JSON Lines file."""
    with path.open(encoding="utf-8") as file:
        for line in file:
            *_, request, answer = json.loads(line)["messages"]
            yield Example(request["content"], answer["content"])


def write_chats(path: Path, examples: Iterable[Example], system: str = SYSTEM) -> None:
    """Write one conversation per line."""
    with path.open("w", encoding="utf-8") as file:
        for example in examples:
            turns = {"system": system, "user": example.request, "assistant": example.answer}
            messages = [{"role": role, "content": content} for role, content in turns.items()]
            file.write(json.dumps({"messages": messages}) + "\n")


def _single_spaced(text: str) -> str:
    return " ".join(text.split())


def _read_banking(path: Path) -> Iterator[Example]:
    with path.open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file):
            yield Example(_single_spaced(row["text"]), row["category"])


def _read_snips(source: Path, prefix: str) -> Iterator[Example]:
    for path in sorted(source.glob(f"*/{prefix}_*.json")):
        if path.stem.endswith("_full"):
            continue
        intent = path.parent.name
        # One published file is not valid UTF-8.
        for row in json.loads(path.read_text(encoding="utf-8", errors="replace"))[intent]:
            request = "".join(part["text"] for part in row["data"])
            slots = [f"{part['entity']}={part['text'].strip()}" for part in row["data"] if "entity" in part]
            yield Example(_single_spaced(request), _single_spaced(f"{intent}({'; '.join(slots)})"))


def read_split(source: Path, split: str) -> list[Example]:
    """Return the split `train` or `test`, shuffled in a way that does not depend on the order in the files."""
    if (source / f"{split}.jsonl").exists():
        examples = read_chats(source / f"{split}.jsonl")
    elif (source / f"{split}.csv").exists():
        examples = _read_banking(source / f"{split}.csv")
    else:
        examples = _read_snips(source, "validate" if split == "test" else split)
    return sorted(examples, key=lambda example: hashlib.sha256(example.request.encode()).digest())


def convert(source: Path) -> dict[str, list[Example]]:
    """Return the examples of each output file. Training examples that repeat a request are dropped."""
    test = read_split(source, "test")
    seen = {example.request.lower() for example in test}
    unique = []
    for example in read_split(source, "train"):
        if example.request.lower() not in seen:
            seen.add(example.request.lower())
            unique.append(example)
    held_out = round(len(unique) * VALIDATION_FRACTION)
    train = unique[held_out:]
    alpha_intents = sorted({example.intent for example in train})[::2]
    return {
        "train": train,
        "validation": unique[:held_out],
        "test": test,
        "alpha": [example for example in train if example.intent in alpha_intents],
        "beta": [example for example in train if example.intent not in alpha_intents],
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("source", type=Path, help="the folder of the published data set")
    parser.add_argument("out", type=Path, help="the folder to write")
    options = parser.parse_args()
    splits = convert(options.source)
    if not splits["train"] or not splits["test"]:
        parser.error(
            f"{options.source} lacks training or test examples; see --help for the supported folders"
        )
    options.out.mkdir(parents=True, exist_ok=True)
    for name, examples in splits.items():
        write_chats(options.out / f"{name}.jsonl", examples)
        print(f"{name}.jsonl: {len(examples):,} examples")


if __name__ == "__main__":
    main()
