"""Refuse a preference pair where a supervised example is expected, with settings that do read the row."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from moe_fragment.data.cells import RowError
from moe_fragment.data.messages import CONVERSATION_COLUMNS, as_messages, parse_messages
from moe_fragment.data.pair_formats import NAMED_ANSWERS, PROMPT_COLUMNS, PairFormat, find_pair_format
from moe_fragment.data.report import ignore, is_filled
from moe_fragment.prose import join_names


def check_example(cells: Mapping[str, Any], name: str, keys: tuple[str, ...], *, is_requested: bool) -> None:
    """Raise `RowError` if the columns `keys` of the supervised format `name` are a part of a preference pair.

    A complete example passes if the recipe names its format or columns (`is_requested`), or if the row stores it in
    addition to the pair, as UltraFeedback does.
    """
    if not (pair_format := find_pair_format(cells)):
        return
    if _awaits_answer(cells, keys[0]):
        raise pair_error(cells, pair_format)
    if not is_requested and keys[-1] in pair_format.columns:
        raise pair_error(cells, pair_format, f"format: {name}")


def pair_error(cells: Mapping[str, Any], pair_format: PairFormat, setting: str | None = None) -> RowError:
    """Return the error for a row of `pair_format`. `setting` reads its chosen answer; the default is a mapping."""
    names = join_names(map(repr, pair_format.columns[-2:]))
    text = f"the row has preference data in {names}; set the dataset's `format: preference` to train with DPO"
    setting = setting or _chosen_mapping(cells, pair_format)
    return RowError(f"{text}. To train on the chosen answers alone, set `{setting}`" if setting else text)


def _awaits_answer(cells: Mapping[str, Any], column: str) -> bool:
    if column not in CONVERSATION_COLUMNS:
        return False
    messages = parse_messages(cells[column], column, ignore)
    return not messages or messages[-1]["role"] != "assistant" or bool(messages[-1].get("candidates"))


def _chosen_mapping(cells: Mapping[str, Any], pair_format: PairFormat) -> str | None:
    """Return the setting that reads the chosen answers as supervised examples, or None if there is none."""
    if pair_format.columns not in NAMED_ANSWERS:
        return None
    chosen = pair_format.columns[0]
    if any(message["role"] == "user" for message in as_messages(cells[chosen], chosen, "assistant", ignore)):
        return f"data.columns: {{messages: {chosen}}}"
    prompt = next((name for name in PROMPT_COLUMNS if is_filled(cells.get(name))), None)
    return prompt and f"data.columns: {{user: {prompt}, assistant: {chosen}}}"
