"""Formats training stages as the Markdown tables of a model card. Text from the stages is never read as markup."""

from __future__ import annotations

import re
from collections.abc import Sequence

from moe_fragment.export.stages import Stage, StageDataset
from moe_fragment.settings.objectives import OBJECTIVES
from moe_fragment.units import format_count

_UNKNOWN = "unknown"


def describe_objective(stage: Stage) -> str | None:
    """Return the objective's name in a sentence. The name of a TRL trainer, such as `kto`, is an acronym."""
    is_plain_text = stage.datasets and all(map(_is_plain_text, stage.datasets))
    if stage.objective == "sft" and (is_plain_text or stage.method == "from scratch"):
        return "next-token prediction"
    if stage.objective in OBJECTIVES:
        return OBJECTIVES[stage.objective].title
    return stage.objective and stage.objective.upper()


def _is_plain_text(dataset: StageDataset) -> bool:
    """Plain text has no examples, and a stream has no size. Earlier releases recorded only sequences."""
    if dataset.sequences_read is not None:
        return True
    return dataset.examples is None and (dataset.held_out is not None or dataset.sequences is None)


def stages_table(stages: Sequence[Stage]) -> str:
    """Return a table with one row per stage."""
    rows = [
        [
            str(number),
            describe_objective(stage) or _UNKNOWN,
            stage.method or _UNKNOWN,
            stage.trainer or _UNKNOWN,
            _count(stage.step or None) if stage.clusters is None else f"{stage.step:,}",
            _count(stage.samples),
            _validation(stage),
        ]
        for number, stage in enumerate(stages, 1)
    ]
    return _table(["Stage", "Objective", "Method", "Trained with", "Steps", "Samples", "Validation"], rows)


def data_table(stages: Sequence[Stage]) -> str:
    """Return a table with one row per stage and dataset, or an empty string if no stage lists its data."""
    rows = [
        [str(number), dataset.hub_id or dataset.name, _training_size(stage, dataset), _held_out_size(dataset)]
        for number, stage in enumerate(stages, 1)
        for dataset in stage.datasets
    ]
    return _table(["Stage", "Dataset", "Training", "Held out"], rows) if rows else ""


def escape(text: str) -> str:
    """Escape the characters that Markdown or HTML would interpret. An underscore within a word has no meaning."""
    return re.sub(r"[\\`*\[\]<>|&!~$@]|(?<![^\W_])_|_(?![^\W_])", r"\\\g<0>", text)


def _held_out_size(dataset: StageDataset) -> str:
    if dataset.held_out is None and dataset.evaluated is not None:
        return f"{dataset.evaluated:,} evaluated"
    is_partial = dataset.evaluated not in (None, dataset.held_out)
    return _count(dataset.held_out) + (f" ({dataset.evaluated:,} evaluated)" if is_partial else "")


def _training_size(stage: Stage, dataset: StageDataset) -> str:
    if dataset.examples is not None:
        objective = OBJECTIVES.get(stage.objective or "")
        return f"{dataset.examples:,} {'pairs' if objective and objective.uses_pairs else 'examples'}"
    if dataset.sequences_read is not None and dataset.sequences:
        passes = format_count(dataset.sequences_read / dataset.sequences)
        return f"{dataset.sequences_read:,} sequences ({passes} passes)"
    return _UNKNOWN if dataset.sequences is None else f"{dataset.sequences:,} sequences"


def _validation(stage: Stage) -> str:
    validation = stage.validation
    if validation is None:
        return _UNKNOWN if stage.clusters is None else "not evaluated"
    figures = [f"loss {validation.loss:.4f}"]
    figures += [f"{name.replace('_', ' ')} {value:.4g}" for name, value in validation.metrics.items()]
    return ", ".join(figures) + ("" if validation.step == stage.step else f" (at step {validation.step:,})")


def _count(value: int | None) -> str:
    return _UNKNOWN if value is None else f"{value:,}"


def _table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *([escape(cell) for cell in row] for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
