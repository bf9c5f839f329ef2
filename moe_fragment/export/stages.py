"""The format of `training_stages.json`, which lists the runs that led to an export, oldest first.

A later run copies the list from its input, so entries may come from anybody's file. Every entry is therefore validated,
loses the keys that this version does not know, and has paths and addresses removed from its text.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue, ValidationError

from moe_fragment.export.publishing import HUB_ID, redact
from moe_fragment.schema import ConfigError, load_json

if TYPE_CHECKING:
    from moe_fragment.models.pretrained.source import Source

STAGES_FILE = "training_stages.json"
_MAX_TEXT = 200
_MAX_SETTING_BYTES = 20_000
_MAX_CONTAINERS = 100
"""Bounds the nesting of a setting, which recursive writers could not follow."""


def _clean_text(text: str) -> str:
    printable = "".join(character if character.isprintable() else " " for character in text[: 10 * _MAX_TEXT])
    return redact(printable)[:_MAX_TEXT]


def _clean_values(value: JsonValue) -> JsonValue:
    if isinstance(value, dict):
        return {_clean_text(key): _clean_values(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_clean_values(item) for item in value]
    return _clean_text(value) if isinstance(value, str) else value


def _clean_setting(value: JsonValue) -> JsonValue:
    try:
        text = json.dumps(value, allow_nan=False)
    except ValueError:  # JSON has no infinity.
        return _clean_text(json.dumps(value))
    is_small = len(text) <= _MAX_SETTING_BYTES and text.count("[") + text.count("{") <= _MAX_CONTAINERS
    return _clean_values(value) if is_small else "(too long)"


Text = Annotated[str, AfterValidator(_clean_text)]
HubId = Annotated[str, Field(pattern=f"^{HUB_ID}$")]
Count = Annotated[int, Field(ge=0, lt=2**63)]


class _Entry(BaseModel):
    model_config = ConfigDict(frozen=True, allow_inf_nan=False)


class StageDataset(_Entry):
    """A dataset of a stage. The sizes are those of its training and held-out parts, whatever the number of epochs."""

    name: Text
    hub_id: HubId | None = None
    examples: Count | None = None
    sequences: Count | None = None
    held_out: Count | None = None
    evaluated: Count | None = None
    sequences_read: Count | None = None
    """Of a corpus, which a run may read only in part."""


class StageValidation(_Entry):
    """The last evaluation up to the exported step."""

    step: Count
    loss: float
    metrics: dict[Text, float] = {}


class Stage(_Entry):
    """One run. docs/reference/export.md describes the fields; all but `step` may be unknown."""

    step: Count = 0
    trainer: Text | None = None
    objective: Text | None = None
    method: Text | None = None
    base_model: HubId | None = None
    base_revision: Text | None = None
    clusters: Count | None = None
    samples: Count | None = None
    datasets: list[StageDataset] = []
    validation: StageValidation | None = None
    settings: dict[Text, Annotated[Any, AfterValidator(_clean_setting)]] = {}


def read_entries(source: Source) -> list[Any]:
    """Return the entries of a model's file. They only describe the model, so an unreadable file counts as none."""
    with suppress(OSError, ConfigError):
        if path := source.find(STAGES_FILE):
            entries = load_json(path)
            return entries if isinstance(entries, list) else [entries]
    return []


def parse_stages(entries: Sequence[Any]) -> tuple[list[Stage], list[str]]:
    """Return the stages and any warnings. An invalid entry still counts as a stage, of which nothing is known."""
    stages = []
    warnings = []
    for number, entry in enumerate(entries, 1):
        try:
            stages.append(Stage.model_validate(entry))
        except ValidationError as error:
            field = next(iter(error.errors()[0]["loc"]), "")
            where = f" in `{field}`" if field in Stage.model_fields else ""
            warnings.append(
                f"entry {number} of the input's {STAGES_FILE} is invalid{where}, so its details are left out"
            )
            stages.append(Stage())
    return stages, warnings


def read_own_stages(source: Source) -> list[Stage]:
    """Return the stages of a model that this package has trained from scratch, and none for any other model."""
    stages, _ = parse_stages(read_entries(source))
    return stages if stages and stages[0].method == "from scratch" else []


def write_stages(stages: Sequence[Stage], out: Path) -> None:
    """Write `training_stages.json` to the directory `out`. Unknown values are omitted."""
    entries = [
        {"step": stage.step} | stage.model_dump(mode="json", exclude_defaults=True) for stage in stages
    ]
    (out / STAGES_FILE).write_text(json.dumps(entries, indent=2) + "\n", encoding="utf-8")
