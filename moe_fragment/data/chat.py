"""Tokenizes fine-tuning data with the model's chat template, and builds the loss masks.

If the template has `{% generation %}` markers, the loss covers the marked text. Otherwise, the loss covers the text
that follows the generation prompt in each assistant turn.

Some templates rewrite earlier turns. For example, Qwen3's template removes their reasoning. The conversation is then
split into several examples. Each turn is trained once, with the same text and context as during generation.
"""

from __future__ import annotations

import copy
import itertools
import json
import re
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any

import numpy as np
from transformers import PreTrainedTokenizerBase

from moe_fragment.data.rows import Completion, Conversation, Example, Message, RowError
from moe_fragment.data.tokenizer import bos_prefix, working_copy

TEMPLATE_DATE = datetime(2025, 1, 1)
"""The fixed date that chat templates see, so that tokenization is the same at every site and on every day."""
DEFAULT_TEMPLATE = (
    "{% if tools %}{{ '### Tools:\\n' + tools | tojson + '\\n' }}{% endif %}"
    "{% for message in messages %}"
    "{{ '### ' + message.role | capitalize + ':\\n' + (message.content or '') }}"
    "{% for call in message.tool_calls or [] %}"
    "{{ '<tool_call>' + call.function | tojson + '</tool_call>' }}"
    "{% endfor %}"
    "{{ eos_token if message.role == 'assistant' else '\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '### Assistant:\\n' }}{% endif %}"
)
"""Chat template for models that have none. It needs no new tokens, so it works with frozen embeddings."""

_CLOCK = re.compile(r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""")
_GENERATION_MARKER = re.compile(r"\{%-?\s*generation\s*-?%\}")
_GRANITE_TOOL_CALL = "<|tool_call|>"
_PROBE = "\ue000"
_Span = tuple[int, int]


def default_template(tokenizer: PreTrainedTokenizerBase) -> str:
    """Return the default chat template for a tokenizer that has none."""
    return ("{{ bos_token }}" if bos_prefix(tokenizer) else "") + DEFAULT_TEMPLATE


class ExampleEncoder:
    """Tokenizes parsed dataset rows into examples with loss masks."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase) -> None:
        self._tokenizer = working_copy(tokenizer)
        self._vocabulary = len(tokenizer)
        self._is_checked = False
        self._bos = bos_prefix(tokenizer)
        templates = tokenizer.chat_template or default_template(tokenizer)
        self._templates = {
            name: _CLOCK.sub(lambda call: json.dumps(TEMPLATE_DATE.strftime(call[2])), template)
            for name, template in (
                templates if isinstance(templates, dict) else {"default": templates}
            ).items()
        }
        added = [token.content for token in tokenizer.added_tokens_decoder.values() if token.special]
        self._special = tuple(sorted({*added, *tokenizer.all_special_tokens}, key=len, reverse=True))

    def encode(self, row: Conversation | Completion | Example) -> list[Example]:
        """Tokenize a dataset row into training examples.

        A row usually gives one example. A conversation gives several if the chat template rewrites earlier turns, for
        example by removing their reasoning.

        Raises:
            RowError: the template rejects the conversation, or a token id is outside the vocabulary.
        """
        if isinstance(row, Example):
            for token in row.input_ids:
                if not 0 <= token < self._vocabulary:
                    raise RowError(
                        f"input_ids: {token} is outside the vocabulary of {self._vocabulary} tokens; tokenize the data "
                        "with the tokenizer set in data.tokenizer"
                    )
            return [row]
        if isinstance(row, Completion):
            if not row.completion:
                return [Example([], [])]
            end = self._tokenizer.eos_token
            text = row.prompt + row.completion.removesuffix(end) + end
            example = self._tokenize(text, [(len(row.prompt), len(text))])
            bos = [] if example.input_ids[: len(self._bos)] == self._bos else self._bos
            return [Example(bos + example.input_ids, [False] * len(bos) + example.loss_mask)]
        if not self._is_checked:
            probe = [{"role": "user", "content": "?"}, {"role": "assistant", "content": _PROBE}]
            if _PROBE not in self._render(row, probe):
                raise RowError(
                    "the chat template drops the text of messages; set data.chat_template to a template that renders "
                    "each message's content"
                )
            self._is_checked = True
        return self._encode_conversation(self._adapt_tool_calls(row))

    def end_of_turn_id(self) -> int | None:
        """Return the special token that the model learns to end an answer with, or None if there is none."""
        messages = [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}]
        try:
            example = self.encode(Conversation(messages, trained=[1]))[-1]
        except RowError:  # the template requires inputs that only real rows have
            return None
        for token in reversed(list(itertools.compress(example.input_ids, example.loss_mask))):
            if text := str(self._tokenizer.decode([token], clean_up_tokenization_spaces=False)).strip():
                return token if text in self._special else None
        return None

    def _encode_conversation(self, chat: Conversation) -> list[Example]:
        answers = sum(message["role"] == "assistant" for message in chat.messages)
        if (
            len(chat.trained) == answers
            and self._tokenizer.is_fast
            and _GENERATION_MARKER.search(self._template(chat))
        ):
            encoded = self._apply(
                chat,
                chat.messages,
                return_dict=True,
                return_assistant_tokens_mask=True,
                tokenizer_kwargs={"split_special_tokens": False, "verbose": False},
            )
            ids, mask = encoded["input_ids"], list(map(bool, encoded["assistant_masks"]))
            ends = [at for at in range(1, len(ids)) if mask[at - 1] and not mask[at]]
            for at in ends:  # markers that exclude the end of the turn would train a model that never stops
                mask[at] = self._ends_turn(ids, at)
            return [Example(ids, mask)]
        texts: dict[str, list[_Span]] = {self._render(chat, chat.messages): []}
        for index in reversed(chat.trained):
            text = self._render(chat, chat.messages[: index + 1])
            start = self._turn_start(chat, index, text)
            text += self._missing_terminator(chat, index, text)
            longer = next((other for other in texts if other.startswith(text) and texts[other]), None)
            longer = longer or next((other for other in texts if other.startswith(text)), text)
            texts.setdefault(longer, []).append((start, len(text)))
        examples = [self._tokenize(text, spans) for text, spans in reversed(texts.items()) if spans]
        return examples or [Example([], [])]

    def _ends_turn(self, ids: list[int], at: int) -> bool:
        """Return whether `ids[at]` is the token that ends the assistant's turn.

        `at` is the first position after the assistant's text, as marked by the chat template's `{% generation %}`
        block. EOS always ends the turn. Any other special token ends the turn too, unless the assistant's text already
        ends with a special token.
        """
        decode = self._tokenizer.decode
        is_closed = decode(ids[max(0, at - 4) : at]).rstrip().endswith(self._special)
        return ids[at] == self._tokenizer.eos_token_id or (
            not is_closed and decode([ids[at]]) in self._special
        )

    def _turn_start(self, chat: Conversation, index: int, text: str) -> int:
        """Return the character offset in `text` at which assistant message `index` begins.

        `text` is the conversation as rendered by the chat template, up to and including that message. The offset points
        after the generation prompt, where the model's own output starts.
        """
        *earlier, previous, answer = chat.messages[: index + 1]
        prompt = self._render(chat, [*earlier, previous], add_generation_prompt=True)
        if text.startswith(prompt):
            return len(prompt)

        def shared_with(*last: Message) -> int:
            return _prefix_length(text, self._render(chat, [*earlier, *last]))

        start = _prefix_length(text, prompt)
        if start >= shared_with({**previous, "content": (previous["content"] or "") + _PROBE}, answer):
            return start  # only the end of the generation prompt differs, for example by an opening <think>
        return shared_with(previous, {"role": "assistant", "content": _PROBE})

    def _missing_terminator(self, chat: Conversation, index: int, text: str) -> str:
        """Return the stop token to append to the rendered turn `text`, or "" if it already ends in a special token.

        Some templates, such as GLM's, have no end-of-turn token: the model stops at the special token that starts the
        next message. If there is no such token either, EOS is used.
        """
        if text.rstrip().endswith(self._special):
            return ""
        role = "tool" if "tool_calls" in chat.messages[index] else "user"
        continued = [*chat.messages, {"role": role, "content": _PROBE}][: index + 2]
        marked = {**continued[index], "content": (continued[index]["content"] or "") + _PROBE}
        following = self._render(chat, continued)
        if following.startswith(text):
            following = following[len(text) :]
        else:
            following = self._render(chat, [*continued[:index], marked, continued[-1]]).partition(_PROBE)[2]
        end: str = next(filter(following.startswith, self._special), self._tokenizer.eos_token)
        return end

    def _adapt_tool_calls(self, chat: Conversation) -> Conversation:
        """Return the conversation with its tool calls converted to a format that the chat template supports.

        For example, some templates expect the arguments as a dict, and others as a JSON string.
        """
        if not any("tool_calls" in message for message in chat.messages):
            return chat
        template = self._template(chat)
        if "tool_calls" not in template and _GRANITE_TOOL_CALL in template:
            messages = copy.deepcopy(chat.messages)
            for message in messages:  # the system prompt asks for this token and a JSON list
                if calls := [call["function"] for call in message.pop("tool_calls", ())]:
                    message["content"] += _GRANITE_TOOL_CALL + json.dumps(calls, ensure_ascii=False)
            return replace(chat, messages=messages)
        rejections = []
        # Some templates take the arguments as JSON text, or render calls only in a message without content.
        for empty, as_text in itertools.product(("", None), (False, True)):
            try:
                if _PROBE in self._render(chat, _convert_calls(chat.messages, empty, as_text, _PROBE)):
                    return replace(chat, messages=_convert_calls(chat.messages, empty, as_text))
            except RowError as error:
                rejections.append(error)
        if len(rejections) == 4:
            raise rejections[0]
        raise RowError(
            "the conversation has tool calls, which the chat template would drop; set data.chat_template to a "
            "template that renders tool_calls"
        )

    def _template(self, chat: Conversation) -> str:
        name = "tool_use" if "tools" in chat.variables and "tool_use" in self._templates else "default"
        if name not in self._templates:
            raise RowError(
                f"none of the tokenizer's chat templates {list(self._templates)} is named 'default'; set "
                "data.chat_template"
            )
        if "strftime_now(" in self._templates[name]:
            raise RowError(
                "the chat template inserts today's date, so the training data would change from day to day. The "
                "date can be frozen only if the argument of strftime_now is a string literal. Set "
                "data.chat_template to a copy of the template with a literal format, such as strftime_now('%Y')"
            )
        return self._templates[name]

    def _render(self, chat: Conversation, messages: list[Message], **options: Any) -> str:
        return str(self._apply(chat, messages, tokenize=False, **options))

    def _apply(self, chat: Conversation, messages: list[Message], **options: Any) -> Any:
        template = self._template(chat)
        try:
            return self._tokenizer.apply_chat_template(
                messages, chat_template=template, **chat.variables, **options
            )
        except Exception as error:  # a template can raise any error
            reason = (str(error).strip() or type(error).__name__).splitlines()[0]
            raise RowError(f"the chat template rejects the conversation ({reason})") from None

    def _tokenize(self, text: str, spans: list[_Span]) -> Example:
        """Tokenize `text` as a whole and build its loss mask.

        `spans` are the (start, end) character ranges to train on. A token is included in the loss if it overlaps any
        range.
        """
        options: dict[str, Any] = {
            "add_special_tokens": False,
            "split_special_tokens": False,
            "verbose": False,
        }
        encoded = self._tokenizer(text, return_offsets_mapping=self._tokenizer.is_fast, **options)
        ids = encoded["input_ids"]
        mask = np.zeros(len(ids), dtype=bool)
        if self._tokenizer.is_fast:
            starts, ends = np.array(encoded["offset_mapping"]).reshape(-1, 2).T
            for start, end in spans:
                mask |= (ends > start) & (np.minimum(starts, ends - 1) < end)  # trimmed spaces have no width
        else:
            for span in spans:
                prefixes = [self._tokenizer(text[:bound], **options)["input_ids"] for bound in span]
                mask[_prefix_length(ids, prefixes[0]) : len(prefixes[1])] = True
        return Example(ids, mask.tolist())


def _convert_calls(
    messages: list[Message], empty: str | None, as_text: bool, suffix: str = ""
) -> list[Message]:
    """Return a copy of `messages` with the tool calls reformatted for a chat template.

    A tool-call message without content gets `empty` as its content. `suffix` is appended to each function name, and
    `as_text` serializes the arguments as a JSON string.
    """
    messages = copy.deepcopy(messages)
    for message in messages:
        for function in (call["function"] for call in message.get("tool_calls", ())):
            message["content"] = message["content"] or empty
            function["name"] += suffix
            if as_text:
                function["arguments"] = json.dumps(function["arguments"], ensure_ascii=False)
    return messages


def _prefix_length(first: Sequence[Any], second: Sequence[Any]) -> int:
    differences = (at for at, (one, other) in enumerate(zip(first, second, strict=False)) if one != other)
    return next(differences, min(len(first), len(second)))
