"""Under every chat template that TRL ships, each part of a conversation is rendered with the right mask or reported."""

from __future__ import annotations

import itertools
import random
from contextlib import suppress
from typing import Any
from unittest import mock

import pytest
from jinja2 import TemplateError

from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.rendering.renderer import OTHER_CONTEXT, TEMPLATE_DATE, ChatRenderer
from moe_fragment.data.rows import Conversation, RowError, parse_row
from tests.data.templates import NAMES, template_tokenizer

QUICK = ("deepseek_r1_distill", "gptoss", "glm4moe", "llama3_1", "qwen3", "qwen3_training")
TEMPLATES = [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in NAMES]
SEEDS = range(24)


class MarkedRow:
    """A random conversation with a unique marker in every part.

    `parts` maps each marker to whether it must have a loss, and to words of the finding that excuses its absence.
    """

    def __init__(self, seed: str, *, is_plain: bool) -> None:
        self._random = random.Random(seed)
        self._is_plain = is_plain
        self.parts: dict[str, tuple[bool, str]] = {}
        self.messages: list[dict[str, Any]] = []
        self.row: dict[str, Any] = {"messages": self.messages}
        if self._random.random() < 0.4:
            self._say("developer" if self._chance(0.4) else "system", "text of 'system'")
        if has_tools := self._chance(0.4):
            is_wrapped = self._chance(0.6)
            self.row["tools"] = [self._tool(is_wrapped) for _ in range(2)]
        if self._chance(0.15):
            self.row["documents"] = [{key: self._text(f"{key!r} of documents") for key in ("title", "text")}]
        if self._chance(0.15):
            self.row["notes"] = self._text("column 'notes'")
        for remaining in reversed(range(self._random.randint(1, 3))):
            self._say("user", "text of 'user'")
            if self._chance(0.1):
                self.messages[-1]["name"] = self._marker("field 'name'")
            if has_tools and self._chance(0.6):
                self._use_tools()
            self._answer(has_loss=not (remaining and self._chance(0.25)))
            if remaining and self._chance(0.08):
                role = self._random.choice(["system", "narrator"])
                self._say(role, f"text of {role!r}")
        if self._chance(0.1):
            self._say("user", "after the last")

    def _chance(self, probability: float) -> bool:
        return not self._is_plain and self._random.random() < probability

    def _marker(self, excuse: str, has_loss: bool = False) -> str:
        marker = f"mark{len(self.parts):03}x"
        self.parts[marker] = (has_loss, excuse)
        return marker

    def _text(self, excuse: str, has_loss: bool = False) -> str:
        filler = self._random.choice([" ", ' "{0}" \\ ', "\n\né <b> "])
        padding = self._random.choice(["", "", "", " ", "\n"])
        return padding + self._marker(excuse, has_loss) + filler + self._marker(excuse, has_loss) + padding

    def _say(self, role: str, excuse: str) -> None:
        text = self._text(excuse)
        parts = [{"type": "text", self._random.choice(["text", "value"]): text}]
        self.messages.append({"role": role, "content": parts if self._chance(0.1) else text})

    def _tool(self, is_wrapped: bool) -> dict[str, Any]:
        name, description, parameter, meaning, choice = (self._marker("tool definitions") for _ in range(5))
        properties = {parameter: {"type": "string", "description": meaning, "enum": [choice]}}
        function = {
            "name": name,
            "description": description,
            "parameters": {"type": "object", "properties": properties},
        }
        return {"type": "function", "function": function} if is_wrapped else function

    def _answer(self, *, has_loss: bool, has_text: bool = True) -> dict[str, Any]:
        content = self._text("text of 'assistant'", has_loss) if has_text else ""
        message: dict[str, Any] = {"role": "assistant", "content": content}
        if self._chance(0.25):
            message[self._random.choice(["reasoning_content", "thinking"])] = self._text(
                "reasoning", has_loss
            )
        elif self._chance(0.3):
            message["content"] = f"<think>{self._text('reasoning', has_loss)}</think>{content}"
        if not has_loss:
            message |= self._random.choice([{"weight": 0}, {"loss": False}])
        self.messages.append(message)
        return message

    def _use_tools(self) -> None:
        calls = self._answer(has_loss=True, has_text=self._chance(0.3)).setdefault("tool_calls", [])
        role = self._random.choice(["tool", "tool_response"])
        for _ in range(1 + self._chance(0.3)):
            name, key, other_key, item = (self._marker("tool calls", True) for _ in range(4))
            arguments = {key: [item, 7], other_key: self._text("tool calls", True)}
            identity = f"id{len(self.parts):07}"
            calls.append(
                {"id": identity, "type": "function", "function": {"name": name, "arguments": arguments}}
            )
            self._say(role, "text of 'tool")
            self.messages[-1]["tool_call_id"] = identity


def reference_text(tokenizer: Any, messages: list[dict[str, Any]], **options: Any) -> str:
    """Return what transformers renders, or "" if the template rejects the messages."""
    with (
        suppress(TemplateError, TypeError),
        mock.patch("transformers.utils.chat_template_utils.datetime") as clock,
    ):
        clock.now.return_value = TEMPLATE_DATE
        return str(tokenizer.apply_chat_template(messages, tokenize=False, **options))
    return ""


def check_generation_context(tokenizer: Any, chat: Conversation, examples: list[list[str]]) -> None:
    """Each answer of a plain conversation is trained after the prompt of one of the template's modes."""
    modes: list[dict[str, Any]] = [
        {},
        {"enable_thinking": False},
        {"thinking": False},
        {"thinking_mode": "chat"},
    ]
    for index in chat.trained:
        marker = chat.messages[index]["content"].split()[0]
        (text,) = ("".join(segments) for segments in examples if marker in "".join(segments[1::2]))
        history = chat.messages[:index]
        if "mark" not in reference_text(tokenizer, history):  # The template takes only content parts.
            history = [
                {**message, "content": [{"type": "text", "text": message["content"]}]} for message in history
            ]
        prompts = (reference_text(tokenizer, history, add_generation_prompt=True, **mode) for mode in modes)
        assert any(prompt and text.startswith(prompt) for prompt in prompts)


def test_trl_ships_templates() -> None:
    assert "qwen3" in NAMES


@pytest.mark.parametrize("name", TEMPLATES)
def test_each_marker_is_rendered_with_the_right_mask_or_reported(name: str) -> None:
    tokenizer = template_tokenizer(name)
    encoder = ExampleEncoder(tokenizer)
    renderer = ChatRenderer(tokenizer, tokenizer.chat_template)
    accepted = 0
    for seed in SEEDS:
        is_plain = seed % 6 == 0
        marked = MarkedRow(f"{name} {seed}", is_plain=is_plain)
        findings: list[str] = []
        _, chat = parse_row(marked.row, report=findings.append)
        assert isinstance(chat, Conversation)
        try:
            examples = encoder.encode(chat, findings.append)
        except RowError as error:
            # A refusal is right only if the template rejects the row too, or would drop all its calls.
            text = reference_text(tokenizer, chat.messages, **chat.variables)
            calls = [marker for marker, (_, excuse) in marked.parts.items() if excuse == "tool calls"]
            is_justified = calls[0] not in text if "would drop" in str(error) else not text
            assert is_justified, (seed, marked.row)
            continue
        accepted += 1
        seen = "\n".join(tokenizer.decode(example.input_ids) for example in examples)
        trained = "\n".join(
            tokenizer.decode(list(itertools.compress(example.input_ids, example.loss_mask)))
            for example in examples
        )
        for marker, (has_loss, excuse) in marked.parts.items():
            if marker in seen and (marker in trained) == has_loss:
                assert excuse == "tool calls" or trained.count(marker) <= 1, (seed, marker, trained)
                continue
            assert marker not in trained, (seed, marker, trained)
            assert any(excuse in kind for kind in findings), (
                seed,
                marker,
                excuse,
                findings,
                marked.row,
                seen,
            )
            assert not is_plain or "system" in excuse, (seed, findings)
        if all(marker in seen for marker in marked.parts):
            assert not any("drops" in kind for kind in findings), (seed, findings, marked.row, seen)
        texts = renderer.render(chat, use_patterns=False).examples
        assert renderer.render(chat).examples == texts, seed
        if is_plain and OTHER_CONTEXT not in findings:
            check_generation_context(tokenizer, chat, texts)
    assert accepted >= 3
