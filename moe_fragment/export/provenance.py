"""Describes a run as a training stage, from its checkpoint and from those of its other files that are at hand."""

from __future__ import annotations

import json
import math
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from moe_fragment._version import __version__
from moe_fragment.catalog.evaluation import LOSS
from moe_fragment.checkpoint.format import Manifest
from moe_fragment.data.lane_state import LaneState, load_data_state
from moe_fragment.export.publishing import HUB_ID
from moe_fragment.export.stages import Stage, StageDataset, StageValidation, parse_stages, read_entries
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.observe.layout import LOSS_METRIC, RunLogError
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError, FieldError, load_yaml
from moe_fragment.settings.data import PREFERENCE
from moe_fragment.settings.data_record import DataRecord
from moe_fragment.settings.objectives import OBJECTIVE_FIELDS, default_objective
from moe_fragment.settings.spelling import to_standard

_RECIPE_FIELDS = {
    "train": (
        "global_batch_size",
        "epochs",
        "optimizer",
        "learning_rate",
        "schedule",
        "warmup_steps",
        "decay_steps",
        "weight_decay",
        *OBJECTIVE_FIELDS,
    ),
    "data": ("sequence_length",),
    "placement": ("policy",),
    "sync": ("strategy", "every", "codec", "error_feedback"),
    "experts": ("exchange",),
}
_SNAPSHOT = re.compile(r"models--([^/]+?)--([^/]+)/snapshots/([0-9a-f]{40})/?$")


@dataclass(frozen=True)
class RunFiles:
    """Where to read about a run."""

    cluster_directory: Path
    """Has the run's settings and tokenizer. Its siblings belong to the other clusters."""
    is_logged: bool = True
    """False if a rollback has set the exported step aside, so that the log describes other weights."""


def describe_stages(
    manifest: Manifest, base: Pretrained | None, files: RunFiles
) -> tuple[list[Stage], list[str]]:
    """Return the stages that led to a checkpoint, ending with its own, and warnings about unreadable ones."""
    record = manifest.base
    if record:
        entries = record.earlier_stages
    else:  # The checkpoints of a script do not record the stages of its base model.
        entries = [] if base is None else read_entries(base.source)
    stages, warnings = parse_stages(entries)
    if record is not None and record.initial_adapter is not None and not stages:
        stages.append(Stage(trainer="another tool", method="LoRA"))
    recipe: dict[str, Any] = {}
    with suppress(ConfigError, FieldError):  # checkpoints can be exported without the recipe
        recipe = to_standard(load_yaml(files.cluster_directory / "recipe.yaml"))
    hub_id, revision = _identify_base(manifest, base)
    own = Stage(
        step=manifest.step,
        trainer=f"moe_fragment {__version__}",
        objective=manifest.objective or _recipe_objective(recipe),
        method=_method(manifest, base),
        base_model=hub_id,
        base_revision=revision,
        clusters=len(manifest.placement.clusters),
        samples=sum((manifest.consumed_by | {manifest.cluster: manifest.consumed}).values()) or None,
        datasets=_datasets(manifest, files.cluster_directory),
        validation=_validation(manifest, files),
        settings=json.loads(
            json.dumps(_settings(manifest, recipe, is_on_hub=hub_id is not None), default=str)
        ),
    )
    return [*stages, own], warnings


def _identify_base(manifest: Manifest, base: Pretrained | None) -> tuple[str | None, str | None]:
    """Return the hub name and revision of the base model, or None twice for a local model."""
    names = [] if base is None else [(base.source.name, base.source.revision)]
    if manifest.base is not None:
        names.append((manifest.base.name, manifest.base.revision))
    elif base is None:
        loaded_revision = manifest.frozen.revision if manifest.frozen else None
        names.append((manifest.model.get("_name_or_path") or "", loaded_revision))
    for name, revision in names:
        if snapshot := _SNAPSHOT.search(name):  # a directory in the hub cache
            name = f"{snapshot[1]}/{snapshot[2]}"
            revision = snapshot[3]
        if revision and re.fullmatch(HUB_ID, name):
            return name, revision
    return None, None


def _recipe_objective(recipe: dict[str, Any]) -> str | None:
    """Return the objective of a recipe whose release did not record it. That of a script is unknown."""
    if "model" not in recipe:
        return None
    domains = (recipe.get("data") or {}).get("domains") or {}
    return default_objective(
        has_pairs=any(each.get("format") == PREFERENCE for each in domains.values())
    ).name


def _method(manifest: Manifest, base: Pretrained | None) -> str:
    record = manifest.base
    if manifest.peft:
        kinds = sorted({str(config.get("peft_type")) for config in manifest.peft.values()})
        return join_names("LoRA" if kind == "LORA" else kind for kind in kinds)
    if record is not None and record.lora is not None:
        return "LoRA"
    if record is None and base is None and not manifest.model.get("_name_or_path"):
        return "from scratch"
    has_frozen = record.freeze if record else manifest.frozen and manifest.frozen.tensors
    return "partial fine-tuning" if has_frozen else "full fine-tuning"


def _datasets(manifest: Manifest, cluster_directory: Path) -> list[StageDataset]:
    """Combine the clusters' records, because each describes only the datasets that it reads."""
    directories = [*sorted(cluster_directory.parent.glob("*/")), cluster_directory]
    records = [DataRecord.read(directory) for directory in directories]
    datasets = {
        name: StageDataset(name=name, sequences=domain.sequences or None)
        for record in records
        for name, domain in record.domains.items()
    }
    for name, summary in (item for record in records for item in record.datasets.items()):
        fields = summary.model_dump()
        if not re.fullmatch(HUB_ID, summary.hub_id or ""):
            del fields["hub_id"]
        datasets[name] = StageDataset(name=name, **fields)
    state = load_data_state(manifest.data_state) if manifest.data_state else None
    for source in state.ledger.lanes.sources if isinstance(state, LaneState) else ():
        dataset = datasets.get(source.name) or StageDataset(name=source.name)
        sizes = {"sequences": source.length, "sequences_read": source.assigned}
        datasets[source.name] = dataset.model_copy(update=sizes)
    return list(datasets.values())


def _validation(manifest: Manifest, files: RunFiles) -> StageValidation | None:
    """Return the last evaluation. The log has more metrics, but the checkpoint certainly describes these weights."""
    logged = _logged_validation(manifest, files) if files.is_logged else None
    own = manifest.evaluation
    if own is None or own.metric != LOSS:
        return logged
    if logged is not None and logged.step == own.step and math.isclose(logged.loss, own.value, abs_tol=1e-5):
        return logged
    return StageValidation(step=own.step, loss=round(own.value, 6))


def _logged_validation(manifest: Manifest, files: RunFiles) -> StageValidation | None:
    from moe_fragment.observe.runlog import (
        RunLog,
    )  # Every rank imports this module, and pandas is slow to load.

    try:
        rows = RunLog(files.cluster_directory.parent).evaluations
    except RunLogError, OSError:
        return None
    rows = rows[(rows["step"] <= manifest.step) & rows["loss"].map(math.isfinite).astype(bool)]
    if rows.empty:
        return None
    # The clusters of a recipe log the same figures, and those of a script may each evaluate their own data.
    rows = rows[rows["step"] == rows["step"].max()]
    weights = rows["tokens"].fillna(1).clip(lower=1)
    means = {
        name: float((rows[name] * weights).sum(skipna=False) / weights.sum())
        for name in rows
        if name == "loss" or name.startswith(LOSS_METRIC)
    }
    return StageValidation(
        step=int(rows["step"].max()),
        loss=round(means.pop("loss"), 6),
        metrics={
            name.removeprefix(LOSS_METRIC): round(value, 6)
            for name, value in means.items()
            if math.isfinite(value)
        },
    )


def _settings(manifest: Manifest, recipe: dict[str, Any], *, is_on_hub: bool) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    if manifest.data_state:
        state = load_data_state(manifest.data_state)
        if manifest.step == state.last_step and (untrained := state.describe_untrained()):
            settings["untrained samples"] = untrained[0]
    if record := manifest.base:
        settings |= {
            "base model": None if is_on_hub else Path(record.name).name,
            "base fingerprint": record.fingerprint,
            "model.config": record.overrides or None,
            "model.lora": record.lora,
            "model.freeze": record.freeze or None,
        }
        if record.expert_quantization != "none":
            settings["model.expert_quantization"] = record.expert_quantization
    for section, fields in _RECIPE_FIELDS.items():
        if section == "train" and "model" not in recipe:
            continue  # A script has its own optimizer and batch size.
        settings |= {f"{section}.{field}": (recipe.get(section) or {}).get(field) for field in fields}
    return {name: value for name, value in settings.items() if value is not None}
