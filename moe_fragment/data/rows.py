"""Row formats of supervised datasets: detection from the columns, validation, and conversion to a common form."""

from __future__ import annotations

import logging
import reprlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from moe_fragment.data.cells import RowError as RowError
from moe_fragment.data.cells import as_flag, as_nested, as_text, expected
from moe_fragment.data.messages import (
    CONVERSATION_COLUMNS,
    REASONING,
    Message,
    as_messages,
    holds_messages,
    parse_messages,
    prompt_messages,
    system_text,
)
from moe_fragment.data.pair_advice import check_example, pair_error
from moe_fragment.data.pair_formats import PAIR_FORMATS, find_pair_format
from moe_fragment.data.report import (
    FALSE_LABEL,
    MERGED_OBJECTS,
    Report,
    ignore,
    is_filled,
    report_unused,
    unused_column,
)
from moe_fragment.prose import join_names
from moe_fragment.settings.data import MAPPED, PREFERENCE

log = logging.getLogger(__name__)

_FORMATS: dict[tuple[str, ...], str] = {
    ("input_ids",): "input_ids",
    ("messages",): "messages",
    ("conversations",): "sharegpt",
    ("prompt", "completion"): "prompt_completion",
    ("instruction", "output"): "alpaca",
    ("user", "assistant"): "question_answer",
    ("instruction", "response"): "question_answer",
    ("question", "response"): "question_answer",
    ("question", "answer"): "question_answer",
    ("query", "response"): "question_answer",
    ("query", "answer"): "question_answer",
    ("prompt", "response"): "question_answer",
    ("problem", "solution"): "question_answer",
    ("conversation",): "messages",
}
"""The columns that identify each format, in order of precedence."""
_FORMATS |= {entry.columns: PREFERENCE for entry in PAIR_FORMATS if entry.columns not in _FORMATS}
_MASKS = ("completion_mask", "assistant_masks")
_LIST_COLUMNS = frozenset({"input_ids", "labels", "attention_mask", *_MASKS, *CONVERSATION_COLUMNS})
COLUMNS = _LIST_COLUMNS.union(
    (
        "input",
        "context",
        "reasoning",
        "system",
        "history",
        "tools",
        "documents",
        "chat_template_kwargs",
        "label",
        "kto_tag",
    ),
    *_FORMATS,
)
"""Names of all columns that any supported row format uses."""
MAPPING_ADVICE = "map other columns with `data.columns: {user: COLUMN, assistant: COLUMN}`"

ColumnMap = Mapping[str, Sequence[str]]
"""For each standard column, the dataset's columns that hold it."""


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
    return _FORMATS.get(_identifying_columns(set(map(column_name, columns)), "auto"))


def is_header(names: Collection[str], mapped: Collection[str]) -> bool:
    """Return whether `names` has all `mapped` columns or, if there are none, the columns of a known format."""
    if mapped:
        return set(map(column_name, mapped)) <= set(map(column_name, names))
    return detect_format(names) is not None


def _identifying_columns(names: Collection[str], row_format: str) -> tuple[str, ...]:
    for columns, name in _FORMATS.items():
        if row_format in ("auto", name) and all(map(names.__contains__, columns)):
            return columns
    return ()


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


def parse_row(
    row: Any, row_format: str = "auto", columns: ColumnMap | None = None, report: Report = ignore
) -> tuple[str, Conversation | Completion | Example]:
    """Parse one row of a supervised fine-tuning dataset.

    Return the name of the row's format, such as "alpaca", and the parsed contents. `report` receives each kind of
    content that is not trained on as written. Raise `RowError` if the row is malformed.
    """
    cells = standard_cells(row, columns, report)
    row_format = "auto" if row_format == MAPPED else row_format
    keys = _identifying_columns(columns, row_format) if columns else ()
    keys = keys or _identifying_columns(cells, row_format)
    name = _FORMATS.get(keys, PREFERENCE)
    is_complete = name != PREFERENCE and all(key in cells for key in keys)
    if not is_complete:
        pair_format = find_pair_format(cells, may_be_empty=True)
        if pair_format and all(target in cells for target in columns or ()):
            raise pair_error(cells, pair_format)
        raise missing_columns(row, row_format, columns)
    check_example(cells, name, keys, is_requested=row_format != "auto" or bool(columns))
    is_wanted = _is_wanted(cells, report, is_mapped="label" in (columns or {}))
    parsed: Conversation | Completion | Example
    if name == "input_ids":
        parsed = _pretokenized(cells)
    elif len(keys) == 1:
        parsed = build_conversation(cells, parse_messages(cells.pop(keys[0]), keys[0], report), report)
    elif name != "alpaca" and any(holds_messages(cells[key]) for key in keys):
        parsed = build_conversation(cells, _continued_messages(cells, keys, report), report)
    elif name == "prompt_completion":
        parsed = Completion(*(as_text(cells.pop(key), key) for key in keys))
    else:
        parsed = build_conversation(cells, _instruction_messages(cells, keys), report)
    report_unused(cells, report)
    if not is_wanted:
        report(FALSE_LABEL)
        return name, Example([], [])
    return name, parsed


def standard_cells(row: Any, columns: ColumnMap | None, report: Report) -> dict[str, Any]:
    """Return a row's cells by their standard names. Parsers remove the cells that they read."""
    if not isinstance(row, dict):
        raise expected("row", "an object", row)
    cells = _cells(row, report)
    if columns:
        _apply_mapping(cells, columns, report)
    return cells


def _cells(row: Mapping[str, Any], report: Report) -> dict[str, Any]:
    """Return the non-null cells by their normalized names. In a CSV file, a missing list is an empty cell."""
    cells: dict[str, Any] = {}
    for key, value in row.items():
        name = column_name(key)
        if value is None or (value == "" and name in _LIST_COLUMNS):
            continue
        if name in cells and cells[name] != value:
            report(f"of several columns called {name[:80]!r}, only the last is read")
        cells[name] = value
    if cells.pop(MERGED_OBJECTS, False):
        report(
            "tool arguments or parameters are stored as Arrow structs, which lose their key order and null values; "
            "store them as JSON text"
        )
    return cells


def _apply_mapping(cells: dict[str, Any], columns: ColumnMap, report: Report) -> None:
    sources = {target: list(map(column_name, names)) for target, names in columns.items()}
    taken = {name: cells.pop(name) for names in sources.values() for name in names if name in cells}
    for target, names in sources.items():
        if is_filled(cells.pop(target, None)):
            report(unused_column(target))
        for name in names:
            if name not in taken or taken[name] == "":
                report(f"the mapped column {name!r} is missing or empty")
        present = [name for name in names if name in taken]
        if len(present) == 1:
            cells[target] = taken[present[0]]
        elif present:
            cells[target] = "\n\n".join(filter(None, (as_text(taken[name], name) for name in present)))


def missing_columns(row: Mapping[str, Any], row_format: str, columns: ColumnMap | None) -> RowError:
    """Return the error for a row that lacks the columns of `row_format`."""
    written = [key for key, value in row.items() if value is not None and key != MERGED_OBJECTS]
    present = list(map(column_name, written))
    found = f"the non-null columns of this dataset row are {', '.join(map(repr, written[:20])) or 'none'}"
    mapped = [name for names in (columns or {}).values() for name in names]
    if absent := [name for name in mapped if column_name(name) not in present]:
        return RowError(f"missing the column {absent[0]!r}, which `columns` names; {found}")
    if row_format == PREFERENCE:
        cells = {column_name(key): value for key, value in row.items()}
        for entry in PAIR_FORMATS:
            empty = [name for name in entry.columns if not is_filled(cells.get(name))]
            if empty and cells.keys() >= set(entry.columns):
                return RowError(f"the column {empty[0]!r} is empty; fill it in, or remove the row")
        advice = "map other columns with `data.columns: {chosen: COLUMN, rejected: COLUMN}`"
        if detect_format(written) not in (None, PREFERENCE):
            advice += (
                ". For supervised fine-tuning on these rows, write another recipe with `moe-fragment init`"
            )
        return RowError(f"missing required columns: expected 'chosen' and 'rejected'; {found}; {advice}")
    options: dict[str, str] = {}
    for keys, name in _FORMATS.items():
        if row_format in ("auto", name) and name != PREFERENCE:
            options.setdefault(name, join_names(map(repr, keys)))
    return RowError(
        f"missing required columns: expected {', or '.join(options.values())}; {found}; {MAPPING_ADVICE}"
    )


def _is_wanted(cells: dict[str, Any], report: Report, *, is_mapped: bool) -> bool:
    """Read the label of unpaired preference data. A number may name a class, so it counts only if `is_mapped`."""
    if is_filled(cells.get("kto_tag")):
        return as_flag(cells.pop("kto_tag"), "kto_tag")
    label = str(cells.get("label")).strip().lower()
    if label in ("true", "false") or (is_mapped and is_filled(cells.get("label"))):
        return as_flag(cells.pop("label"), "label")
    if label in ("0", "0.0"):
        report(
            "rows with the `label` 0 are trained on, because it may name a class; if it marks undesirable answers, "
            "set `data.columns: {label: label}`"
        )
    return True


def build_conversation(cells: dict[str, Any], messages: list[Message], report: Report) -> Conversation:
    """Combine `messages` with the row's system prompt and template variables, and select the trained turns."""
    if cells.get("system"):
        own = [message["content"] for message in messages if message["role"] == "system"]
        if not own:
            if text := system_text(cells.pop("system")):
                messages.insert(0, {"role": "system", "content": text})
        elif cells["system"] in own:
            del cells["system"]
    if not any(message["role"] == "assistant" for message in messages[1:]):
        roles = reprlib.repr([message["role"] for message in messages])
        raise RowError(
            f"the conversation has no assistant message that follows a prompt, only the roles {roles}; add one or "
            "remove the row"
        )
    trained = []
    for index, message in enumerate(messages):
        if not message.pop("weight", 1) or message["role"] != "assistant":
            continue
        if not index:
            report("an assistant message that opens the conversation has no loss")
        elif _is_blank(message):
            report("empty answers have no loss")
        else:
            trained.append(index)
    return Conversation(messages, trained, _template_variables(cells, report))


def _template_variables(cells: dict[str, Any], report: Report) -> dict[str, Any]:
    variables = dict(as_nested(cells.pop("chat_template_kwargs", None) or {}, dict, "chat_template_kwargs"))
    variables = {name: value for name, value in variables.items() if value is not None}
    for key in ("tools", "documents"):
        inner = as_nested(variables.pop(key, None) or [], list, key)
        values = as_nested(cells.pop(key, None) or [], list, key) or inner
        if inner and inner != values:
            report(f"the column {key!r} replaces the {key} in chat_template_kwargs")
        if values:
            variables[key] = [as_nested(value, dict, f"{key}[{index}]") for index, value in enumerate(values)]
    return variables


def _is_blank(answer: Message) -> bool:
    """Return whether an assistant message has neither text nor tool calls.

    Such a message usually comes from a missing value in the dataset. Training on it would teach the model to say
    nothing.
    """
    return not (answer["content"].strip() or answer.get("tool_calls") or answer.get("function_calls"))


def _continued_messages(cells: dict[str, Any], keys: Sequence[str], report: Report) -> list[Message]:
    """Return the messages of a prompt and its completion, of which at least one is a list of messages."""
    prompt = prompt_messages(cells, keys[0], report)
    completion = as_messages(cells.pop(keys[1]), keys[1], "assistant", report)
    if completion[: len(prompt)] == prompt:  # Preference datasets often repeat the prompt in each answer.
        completion = completion[len(prompt) :]
    return [*({**message, "weight": 0} for message in prompt), *completion]


def _instruction_messages(cells: dict[str, Any], keys: Sequence[str]) -> list[Message]:
    question, answer = keys
    is_alpaca = answer == "output"
    messages = instruction_prompt(cells, question, reads_context=not is_alpaca)
    messages.append({"role": "assistant", "content": as_text(cells.pop(answer), answer)})
    if not is_alpaca and cells.get("reasoning") and isinstance(cells["reasoning"], str):
        messages[-1][REASONING] = cells.pop("reasoning")
    return messages


def instruction_prompt(cells: dict[str, Any], question: str, *, reads_context: bool) -> list[Message]:
    """Return the messages of a row's `history`, followed by the column `question` with its `input`."""
    texts = []
    for index, pair in enumerate(as_nested(cells.pop("history", None) or [], list, "history")):
        if not isinstance(pair, list) or len(pair) != 2:
            raise expected(f"history[{index}]", "a two-item list [instruction, response]", pair)
        texts += [as_text(text, f"history[{index}]") for text in pair]
    prompt = [as_text(cells.pop(key, ""), key) for key in (question, "input")]
    if reads_context and not isinstance(cells.get("context"), list | dict):
        prompt.append(as_text(cells.pop("context", ""), "context"))
    texts.append("\n\n".join(filter(None, prompt)))
    return [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]


def _pretokenized(cells: dict[str, Any]) -> Example:
    columns: dict[str, list[int]] = {}
    for key in ("input_ids", "labels", "attention_mask", *_MASKS):
        if key in cells:
            columns[key] = values = as_nested(cells.pop(key), list, key)
            for index, value in enumerate(values):
                if not isinstance(value, int):
                    raise expected(f"{key}[{index}]", "an integer", value)
            if len(values) != len(columns["input_ids"]):
                raise expected(key, f"{len(columns['input_ids'])} entries, as in input_ids", len(values))
    ids = columns["input_ids"]
    labels = columns.get("labels", ids)
    kept = [index for index, attends in enumerate(columns.get("attention_mask", [1] * len(ids))) if attends]
    for index in kept:
        if labels[index] not in (-100, ids[index]):
            raise expected(f"labels[{index}]", f"-100 or the unshifted input id {ids[index]}", labels[index])
    masks = [columns[key] for key in _MASKS if key in columns]
    return Example(
        [ids[index] for index in kept],
        [labels[index] != -100 and all(mask[index] for mask in masks) for index in kept],
    )
