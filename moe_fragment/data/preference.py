"""Parses and tokenizes preference pairs: a prompt with a chosen and a rejected answer.

`moe_fragment.data.pair_formats` finds the answers in a row. As in TRL, they are either plain text, which is
concatenated, or messages, which go through the chat template. The prompt has its own column, or is the common
beginning of both answers.
"""

from __future__ import annotations

import re
from typing import Any

from moe_fragment.data.cells import RowError, as_text, decoded, expected
from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.messages import (
    REASONING,
    Message,
    as_messages,
    holds_messages,
    is_request,
    prompt_messages,
    system_text,
)
from moe_fragment.data.pair_formats import NAMED_ANSWERS, PROMPT_COLUMNS, QUESTION_COLUMNS, find_pair_format
from moe_fragment.data.rendering.turns import prefix_length
from moe_fragment.data.report import KTO_ADVICE, Report, ignore, is_filled, report_unused
from moe_fragment.data.rows import (
    ColumnMap,
    Completion,
    Conversation,
    Example,
    build_conversation,
    detect_format,
    instruction_prompt,
    missing_columns,
    standard_cells,
)
from moe_fragment.settings.data import PREFERENCE

ANSWERS = ("chosen", "rejected")
_MESSAGE_LIST = re.compile(r"""\s*\[\s*\{\s*["'](?:role|content|from|value)["']\s*:""")
_TEMPLATE_ADVICE = "`data.columns: {user: prompt}` applies it to the column 'prompt'"
_NO_PROMPT = (
    "the pair has no prompt, and 'chosen' and 'rejected' do not begin alike; add the column 'prompt', or name yours "
    "with `data.columns: {user: COLUMN}`"
)

Pair = list[Conversation] | list[Completion]
"""The prompt with the chosen answer, and with the rejected one. Empty if the row expresses no preference."""


def parse_pair(row: Any, columns: ColumnMap | None = None, report: Report = ignore) -> Pair:
    """Parse one row of a preference dataset. Raise `RowError` if it is malformed."""
    cells = standard_cells(row, columns, report)
    if not (pair_format := find_pair_format(cells, may_be_empty=True)):
        if "kto_tag" in cells or ("label" in cells and detect_format(cells) not in (None, PREFERENCE)):
            raise RowError(f"DPO needs two answers per row, but this row has one and a label; {KTO_ADVICE}")
        raise missing_columns(row, PREFERENCE, columns)
    if not (found := pair_format.read(cells, pair_format.columns, report)):
        return []
    answers = _decoded_answers(found)
    if answers[0] == answers[1]:
        report("pairs with equal answers are dropped")
        return []
    if "" in answers or [] in answers:
        report("empty answers have no loss")
        return []
    mapped = [name for name in PROMPT_COLUMNS if name in (columns or {})]
    source = next((name for name in (*mapped, *PROMPT_COLUMNS) if is_filled(cells.get(name))), "prompt")
    pair: Pair
    if source == "prompt" and not any(map(holds_messages, (cells.get(source), *answers))):
        if not is_filled(cells.get(source)) and pair_format.columns not in NAMED_ANSWERS:
            raise RowError(
                "the pair has no prompt; fill it in, or name its column with `data.columns: {user: COLUMN}`"
            )
        pair = _text_pair(cells, answers)
    else:
        pair = _chat_pair(cells, source, answers, report)
    report_unused(cells, report)
    return pair


def _decoded_answers(answers: tuple[Any, Any]) -> list[Any]:
    """Parse answers that a CSV file stores as the text of one message. Refuse the damaged text of a message list."""
    if all(isinstance(answer, list) or _MESSAGE_LIST.match(str(answer)) for answer in answers):
        for name, answer in zip(ANSWERS, answers, strict=True):
            if not holds_messages(answer):
                raise expected(name, "a list of messages as complete JSON", answer)
    values = [answer if holds_messages(answer) else decoded(answer) for answer in answers]
    are_messages = all(
        holds_messages(answer) or (isinstance(value, dict) and holds_messages(value))
        for answer, value in zip(answers, values, strict=True)
    )
    return values if are_messages else list(answers)


def _text_pair(cells: dict[str, Any], answers: list[Any]) -> list[Completion]:
    texts = list(map(as_text, answers, ANSWERS, strict=True))
    if prompt := as_text(cells.pop("prompt", ""), "prompt"):
        if is_filled(cells.get("system")) and system_text(cells["system"]).strip() not in prompt:
            raise RowError(
                "the column 'system' needs the chat template, which is not applied to pairs of plain text; "
                f"{_TEMPLATE_ADVICE}"
            )
        return [Completion(prompt, text) for text in texts]
    # Each answer keeps at least one character, and the space that tokenizers join to its first word.
    shared = prefix_length(texts[0][:-1], texts[1][:-1])
    prompt = texts[0][:shared].removesuffix(" ")
    if not prompt:
        raise RowError(_NO_PROMPT)
    return [Completion(prompt, text[len(prompt) :]) for text in texts]


def _chat_pair(cells: dict[str, Any], source: str, answers: list[Any], report: Report) -> list[Conversation]:
    sides = [
        as_messages(answer, name, "assistant", report) for answer, name in zip(answers, ANSWERS, strict=True)
    ]
    shared = prefix_length(_turns(sides[0][:-1]), _turns(sides[1][:-1]))
    if any(side[shared]["role"] != "assistant" for side in sides):
        raise RowError(
            f"chosen[{shared}] and rejected[{shared}]: expected two assistant messages after the same prompt, but the "
            "prompts differ or an answer is missing"
        )
    prompt = _prompt_messages(cells, source, report, may_be_request=any(map(holds_messages, answers)))
    # A whole conversation can begin with the assistant's greeting.
    repeats_prompt = bool(prompt) and _turns(prompt[-1:]) == _turns(sides[0][:shared][-1:])
    has_own_prompt = repeats_prompt or any(side[0]["role"] != "assistant" for side in sides)
    if has_own_prompt or not prompt:
        prompt = _implicit_prompt(sides[0][:shared], prompt, source, report)
        sides = [side[shared:] for side in sides]
    if prompt[-1]["role"] == "assistant" and not has_own_prompt:
        raise RowError(f"{source}: expected a prompt, but the messages end with an assistant's answer")
    # Building a conversation removes the cells that it reads, and both sides need them.
    return [
        build_conversation(own_cells, [*({**message, "weight": 0} for message in prompt), *side], report)
        for own_cells, side in zip((dict(cells), cells), sides, strict=True)
    ]


def _turns(messages: list[Message]) -> list[list[Any]]:
    """Return what the messages say, without metadata such as ids, which may differ between copies of a prompt."""
    return [
        [message.get(key) for key in ("role", "content", "tool_calls", REASONING)] for message in messages
    ]


def _prompt_messages(
    cells: dict[str, Any], source: str, report: Report, *, may_be_request: bool
) -> list[Message]:
    """Return the prompt in the column `source`. Text that reads as a request is one only if `may_be_request`."""
    value = cells.get(source)
    if not is_filled(value):
        return []
    is_structured = isinstance(value, dict) or holds_messages(value) or (may_be_request and is_request(value))
    if source in QUESTION_COLUMNS and not is_structured:
        return instruction_prompt(cells, source, reads_context=True)
    return prompt_messages(cells, source, report)


def _implicit_prompt(
    shared: list[Message], given: list[Message], source: str, report: Report
) -> list[Message]:
    """Return the prompt that both answers begin with. Many datasets repeat a part of it in the column `source`."""
    if not shared:
        raise RowError(_NO_PROMPT)
    if any(turn not in _turns(shared) for turn in _turns(given)):
        report(f"the column {source!r} is not used, because 'chosen' and 'rejected' contain another prompt")
    return shared


def encode_pair(encoder: ExampleEncoder, pair: Pair, report: Report = ignore) -> list[Example]:
    """Return the untruncated chosen and rejected example. Both are empty if the pair cannot be trained on."""
    chats = [side for side in pair if isinstance(side, Conversation)]
    if chats:
        examples = encoder.encode_pair(chats, report) if _share_prompt(chats, report) else []
    else:
        examples = [example for side in pair for example in encoder.encode(side, report)]
        if examples and encoder.has_template:
            report(f"as in TRL, pairs of plain text are joined without the chat template; {_TEMPLATE_ADVICE}")
    if not examples or not all(any(example.loss_mask[1:]) for example in examples):
        return [Example([], []) for _ in ANSWERS]
    # A token can span the end of the prompt in only one answer. Both must be scored after the same tokens.
    starts = [example.loss_mask.index(True) for example in examples]
    common = min(*starts, prefix_length(examples[0].input_ids, examples[1].input_ids))
    for example, start in zip(examples, starts, strict=True):
        example.loss_mask[common:start] = [True] * (start - common)
    return examples


def _share_prompt(chats: list[Conversation], report: Report) -> bool:
    """Return whether both conversations have a trained turn, and the same messages before the first."""
    if not all(chat.trained for chat in chats):
        return False
    chosen, rejected = (_turns(chat.messages[: chat.trained[0]]) for chat in chats)
    if chosen != rejected:
        report("pairs are dropped if an answer begins with a turn that has no loss")
    return chosen == rejected
