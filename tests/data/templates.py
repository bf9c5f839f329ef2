"""The chat templates that the installed TRL ships, each with a byte-level tokenizer that has its control tokens."""

from __future__ import annotations

import importlib.metadata
import re
from pathlib import Path
from typing import Any

from tokenizers import AddedToken

from moe_fragment.data.tokenizer import byte_tokenizer

FOLDER = Path(str(importlib.metadata.distribution("trl").locate_file("trl/chat_templates")))
NAMES = sorted(path.stem for path in FOLDER.glob("*.jinja"))
_CONTROL_TOKEN = re.compile(
    r"<[|\uff5c][^\s<>]+>|<\w+\|>|<(?:start|end)_of_\w+>|</s>|</assistant>|\[/?[A-Z_]{4,}\]"
)
_TAG = re.compile(r"</?(?:think|tool_call|tool_response)>")


def template_tokenizer(name: str) -> Any:
    source = (FOLDER / f"{name}.jinja").read_text()
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = source
    tokenizer.add_tokens(sorted(set(_CONTROL_TOKEN.findall(source))), special_tokens=True)
    tokenizer.add_tokens([AddedToken(tag, normalized=False) for tag in sorted(set(_TAG.findall(source)))])
    return tokenizer
