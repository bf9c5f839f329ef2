"""Small chat datasets, tokenizers and templates."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers
from transformers import PreTrainedTokenizerFast

from moe_fragment.data.rows import Example

PROMPT = "{% if add_generation_prompt %}<turn>assistant: {% endif %}"
TEMPLATE = "{% for m in messages %}<turn>{{ m.role }}: {{ m.content }}<end>{{ '\\n' }}{% endfor %}" + PROMPT
MARKED_TEMPLATE = (
    "{% for m in messages %}<turn>{{ m.role }}: {% if m.role == 'assistant' %}"
    "{% generation %}{{ m.content }}<end>{{ '\\n' }}{% endgeneration %}"
    "{% else %}{{ m.content }}<end>{{ '\\n' }}{% endif %}{% endfor %}" + PROMPT
)


def make_tokenizer(template: str | None = TEMPLATE, *, bos: bool = False) -> Any:
    """Return a byte-level BPE tokenizer in which " yes" is one token, so that it spans the end of a prompt."""
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        special_tokens=["<s>", "<end>", "<turn>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    backend.train_from_iterator(["user", "assistant", " yes", " why"], trainer)
    if bos:
        backend.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 0)])
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token="<s>", eos_token="<end>", chat_template=template
    )


def turns(*texts: str) -> list[dict[str, Any]]:
    """Return alternating user and assistant messages."""
    return [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]


def conversations(count: int, topic: str = "Q") -> list[dict[str, Any]]:
    """Return distinct conversations of different lengths; every third has two turns."""
    return [
        {
            "messages": turns(
                f"{topic}{n}" + " why" * (n % 5), f"yes {n}", *(("why", "no") if n % 3 == 0 else ())
            )
        }
        for n in range(count)
    ]


def write_jsonl(path: Path, rows: Iterable[Any]) -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return str(path)


def marked(tokenizer: Any, example: Example) -> str:
    """Decode an example, with « and » around the tokens that have a loss."""
    runs = itertools.groupby(zip(example.input_ids, example.loss_mask, strict=True), lambda pair: pair[1])
    return "".join(
        ("«{}»" if loss else "{}").format(tokenizer.decode([token for token, _ in run])) for loss, run in runs
    )
