"""Row formats of supervised datasets: detection from the columns, validation, and conversion to a common form."""

from __future__ import annotations

import json
import logging
import reprlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

log = logging.getLogger(__name__)

REQUIRED_COLUMNS = {
    "input_ids": ("input_ids",),
    "messages": ("messages",),
    "sharegpt": ("conversations",),
    "prompt_completion": ("prompt", "completion"),
    "alpaca": ("instruction", "output"),
}
"""The columns that identify each format, in order of precedence."""
_MASKS = ("completion_mask", "assistant_masks")
COLUMNS = frozenset(
    {
        "labels",
        "attention_mask",
        *_MASKS,
        "input",
        "system",
        "history",
        "tools",
        "documents",
        "chat_template_kwargs",
    }
).union(*REQUIRED_COLUMNS.values())
"""Names of all columns that any supported row format uses."""

_ROLES = ("system", "developer", "user", "assistant", "tool", "tool_response", "ipython")
_ROLE_ALIASES = {
    "human": "user",
    **dict.fromkeys(("gpt", "chatgpt", "model", "bot", "function_call"), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response"), "tool"),
}
_ROLE_KEYS = ("role", "from")
_CONTENT_KEYS = ("content", "value")

Message = dict[str, Any]


class RowError(ValueError):
    """A row that cannot be trained on. The caller adds the file and line."""


@dataclass(frozen=True)
class Conversation:
    """Messages in the form that chat templates take."""

    messages: list[Message]
    trained: list[int]
    """Indices of the assistant messages that contribute to the loss."""
    variables: dict[str, Any] = field(default_factory=dict)
    """Additional variables passed to the chat template, such as `tools`."""


@dataclass(frozen=True)
class Completion:
    """A prompt and its continuation, to be concatenated without a template."""

    prompt: str
    completion: str


@dataclass(frozen=True)
class Example:
    """A tokenized training example. `loss_mask` is True for the tokens that the model learns to predict."""

    input_ids: list[int]
    loss_mask: list[bool]


def column_name(name: str) -> str:
    """Strip and lowercase a column name, so that `Instruction` matches `instruction`."""
    return name.strip().lower()


def detect_format(columns: Collection[str]) -> str | None:
    """Detect the format of a supervised fine-tuning dataset from its column names.

    Return the name of the first format whose required columns are all present, or None.
    """
    names = set(map(column_name, columns))
    return next((name for name, required in REQUIRED_COLUMNS.items() if names.issuperset(required)), None)


def is_supervised(columns: Collection[str], text_column: str, row_format: str, where: str) -> bool:
    """Return whether a dataset with these columns is read as supervised examples instead of plain text.

    With `row_format="auto"`, a dataset that has `text_column` is always read as plain text.
    """
    if row_format != "auto":
        return row_format != "text"
    detected = detect_format(columns)
    if detected and text_column in columns:
        message = "%s: training on the column %r as plain text; set 'format: %s' to use the other columns"
        log.warning(message, where, text_column, detected)
        return False
    return detected is not None


def without_nulls(value: Any) -> Any:
    """Remove the null fields that Arrow adds to give all objects of a column the same keys."""
    if isinstance(value, dict):
        return {key: without_nulls(inner) for key, inner in value.items() if inner is not None}
    if isinstance(value, list) and value and isinstance(value[0], (dict, list)):
        return list(map(without_nulls, value))
    return value


def parse_row(row: Any, row_format: str = "auto") -> tuple[str, Conversation | Completion | Example]:
    """Parse one row of a supervised fine-tuning dataset.

    Return the name of the row's format, such as "alpaca", and the parsed contents. Raise `RowError` if the row is
    malformed.
    """
    if not isinstance(row, dict):
        raise _expected("row", "an object", row)
    row = {column_name(key): value for key, value in row.items() if value is not None}
    name = detect_format(row) if row_format == "auto" else row_format
    if name is None or not row.keys() >= set(REQUIRED_COLUMNS[name]):
        options = [REQUIRED_COLUMNS[name]] if name else REQUIRED_COLUMNS.values()
        wanted = ", or ".join(" and ".join(map(repr, columns)) for columns in options)
        raise RowError(
            f"missing required columns: expected {wanted}; the non-null columns of this dataset row are "
            f"{reprlib.repr(list(row))}"
        )
    if name == "input_ids":
        return name, _pretokenized(row)
    if name == "alpaca":
        return name, _conversation(row, _alpaca_messages(row))
    if name != "prompt_completion":
        return name, _conversation(row, _messages(row, REQUIRED_COLUMNS[name][0]))
    if not isinstance(row["prompt"], list) and not isinstance(row["completion"], list):
        return name, Completion(_text(row["prompt"], "prompt"), _text(row["completion"], "completion"))
    prompt, completion = (
        _messages(row, key)
        if isinstance(row[key], list)
        else [{"role": role, "content": _text(row[key], key)}]
        for key, role in (("prompt", "user"), ("completion", "assistant"))
    )
    return name, _conversation(row, [*({**message, "weight": 0} for message in prompt), *completion])


def _conversation(row: Mapping[str, Any], messages: list[Message]) -> Conversation:
    if row.get("system") and not any(message["role"] == "system" for message in messages):
        messages.insert(0, {"role": "system", "content": _text(row["system"], "system")})
    weights = [message.pop("weight", 1) for message in messages]
    answers = [index for index, message in enumerate(messages) if index and message["role"] == "assistant"]
    if not answers:
        raise RowError(
            "the conversation has no assistant message that follows a prompt; add one or remove the row"
        )
    variables = dict(_nested(row.get("chat_template_kwargs") or {}, dict, "chat_template_kwargs"))
    for key in ("tools", "documents"):
        if values := _nested(row.get(key) or [], list, key):
            variables[key] = [_nested(value, dict, f"{key}[{index}]") for index, value in enumerate(values)]
    trained = [index for index in answers if weights[index] and not _is_blank(messages[index])]
    return Conversation(messages, trained, variables)


def _is_blank(answer: Message) -> bool:
    """Return whether an assistant message has neither text nor tool calls.

    Such a message usually comes from a missing value in the dataset. Training on it would teach the model to say
    nothing.
    """
    return not answer["content"].strip() and "tool_calls" not in answer


def _messages(row: Mapping[str, Any], column: str) -> list[Message]:
    return [
        _message(raw, f"{column}[{index}]") for index, raw in enumerate(_nested(row[column], list, column))
    ]


def _message(raw: Any, where: str) -> Message:
    message = {key: value for key, value in _nested(raw, dict, where).items() if value is not None}
    speaker = next((message.pop(key) for key in _ROLE_KEYS if key in message), None)
    content = next((message.pop(key) for key in _CONTENT_KEYS if key in message), None)
    name = str(speaker).strip().lower()
    role = _ROLE_ALIASES.get(name, name)
    if role not in _ROLES:
        if "value" in raw or "from" in raw:
            raise _expected(f"{where}.from", "system, human, gpt, function_call or observation", speaker)
        raise _expected(f"{where}.role", "system, user, assistant or tool", speaker)
    if message.get("weight", 1) not in (0, 1):
        raise _expected(f"{where}.weight", "0 or 1", message["weight"])
    calls = message.pop("tool_calls", None) or message.pop("function_call", None)
    if name == "function_call":
        calls, content = content, None
    if calls := _nested(calls or [], (list, dict), f"{where}.tool_calls"):
        calls = calls if isinstance(calls, list) else [calls]
        message["tool_calls"] = [
            _tool_call(call, f"{where}.tool_calls[{at}]") for at, call in enumerate(calls)
        ]
        content = content or ""
    if isinstance(content, list) and all(
        isinstance(part, dict) and part.get("type") == "text" for part in content
    ):
        content = "".join(_text(part.get("text"), f"{where}.content") for part in content)
    elif role == "tool" and isinstance(content, (list, dict)):
        content = json.dumps(content, ensure_ascii=False)
    return {"role": role, "content": _text(content, f"{where}.content"), **message}


def _tool_call(raw: Any, where: str) -> dict[str, Any]:
    call = _nested(raw, dict, where)
    function = _nested(call.get("function", call), dict, f"{where}.function")
    name = _text(function.get("name"), f"{where}.name")
    arguments = _nested(
        function.get("arguments") or function.get("parameters") or {}, dict, f"{where}.arguments"
    )
    identity = {"id": call["id"]} if call.get("id") else {}
    return {**identity, "type": "function", "function": {"name": name, "arguments": arguments}}


def _alpaca_messages(row: Mapping[str, Any]) -> list[Message]:
    texts = []
    for index, pair in enumerate(_nested(row.get("history") or [], list, "history")):
        if not isinstance(pair, list) or len(pair) != 2:
            raise _expected(f"history[{index}]", "a two-item list [instruction, response]", pair)
        texts += [_text(text, f"history[{index}]") for text in pair]
    prompt = [_text(row.get(key, ""), key) for key in ("instruction", "input")]
    texts += ["\n\n".join(filter(None, prompt)), _text(row["output"], "output")]
    return [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]


def _pretokenized(row: Mapping[str, Any]) -> Example:
    columns: dict[str, list[int]] = {}
    for key in ("input_ids", "labels", "attention_mask", *_MASKS):
        if key in row:
            columns[key] = values = _nested(row[key], list, key)
            for index, value in enumerate(values):
                if not isinstance(value, int):
                    raise _expected(f"{key}[{index}]", "an integer", value)
            if len(values) != len(columns["input_ids"]):
                raise _expected(key, f"{len(columns['input_ids'])} entries, as in input_ids", len(values))
    ids = columns["input_ids"]
    labels = columns.get("labels", ids)
    kept = [index for index, attends in enumerate(columns.get("attention_mask", [1] * len(ids))) if attends]
    for index in kept:
        if labels[index] not in (-100, ids[index]):
            raise _expected(f"labels[{index}]", f"-100 or the unshifted input id {ids[index]}", labels[index])
    masks = [columns[key] for key in _MASKS if key in columns]
    return Example(
        [ids[index] for index in kept],
        [labels[index] != -100 and all(mask[index] for mask in masks) for index in kept],
    )


def _text(value: Any, where: str) -> str:
    if type(value) is int:  # the answer to an arithmetic task
        return str(value)
    if not isinstance(value, str):
        raise _expected(where, "text", value)
    return value


def _nested(value: Any, kind: type | tuple[type, ...], where: str) -> Any:
    """Return a dataset field as a list or dict, or raise `RowError` if it is not of type `kind`.

    A string is parsed as JSON first, because tabular files often store nested values that way. `where` names the field
    in the error message.
    """
    try:
        parsed = json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        parsed = None
    if not isinstance(parsed, kind):
        raise _expected(where, "a JSON object" if kind is dict else "a JSON list", value)
    return parsed


def _expected(where: str, wanted: str, value: Any) -> RowError:
    return RowError(f"{where}: expected {wanted}, got {'nothing' if value is None else reprlib.repr(value)}")
