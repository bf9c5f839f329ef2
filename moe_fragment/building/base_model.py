"""Records and checks which pretrained base model a run fine-tunes.

Checkpoints omit frozen weights, and exports copy from the base whatever training did not change. A run is therefore
valid only with the base weights, the initial adapter and the LoRA, freezing and quantization settings that it started
with.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from moe_fragment.checkpoint.format import AdapterRecord, BaseRecord, Manifest
from moe_fragment.checkpoint.vocabulary_record import OTHER_VOCABULARY
from moe_fragment.data.tokenizer import vocabulary_size
from moe_fragment.export.stages import read_entries
from moe_fragment.models.pretrained.adapter import StoredAdapter
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.training_settings import is_training_only
from moe_fragment.run_directory import (
    UPLOADED_MANIFEST,
    CheckpointError,
    latest_manifest,
)
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.model import ModelConfig


def open_base(
    config: FleetConfig, model: ModelConfig, tokenizer: PreTrainedTokenizerBase | None = None
) -> Pretrained | None:
    """Open the pretrained model that the run fine-tunes, or return None if there is none.

    In a new run, the vocabulary grows to fit `tokenizer`. A resumed run uses the vocabulary size, LoRA layout and
    Hugging Face Hub revision recorded in its checkpoint, even if the Hub has a newer revision.
    """
    name = model.pretrained
    if not name:
        return None
    manifest = next((manifest for _, manifest in _latest_manifests(config)), None)
    adapter = _open_adapter(model, manifest.base if manifest else None)
    inherited = {} if adapter is None else _inherited_overrides(adapter)
    if manifest is None:
        base = _open_new(name, model.config, inherited, adapter, tokenizer)
    else:
        inherited.pop("vocab_size", None)
        base = _open_recorded(name, inherited | model.config, manifest.base)
    base.adapter = adapter
    return base


def _open_adapter(model: ModelConfig, record: BaseRecord | None) -> StoredAdapter | None:
    if model.adapter is None:
        return None
    recorded = record.initial_adapter if record else None
    return StoredAdapter(
        model.adapter, recorded.revision if recorded and recorded.name == model.adapter else None
    )


def _inherited_overrides(adapter: StoredAdapter) -> dict[str, Any]:
    """Return the `model.config` that an adapter was trained with, as far as it changes the model's outputs."""
    return {name: value for name, value in adapter.record.config.items() if not is_training_only(name)}


def _open_new(
    name: str,
    given: dict[str, Any],
    inherited: dict[str, Any],
    adapter: StoredAdapter | None,
    tokenizer: PreTrainedTokenizerBase | None,
) -> Pretrained:
    revision = adapter.config.revision if adapter and adapter.config.base_model_name_or_path == name else None
    base = Pretrained(name, inherited | given, revision=revision)
    if tokenizer is None or len(tokenizer) <= base.vocab_size:
        return base
    overrides = inherited | {"vocab_size": vocabulary_size(tokenizer)} | given
    return Pretrained(name, overrides, revision=base.source.revision)


def _open_recorded(name: str, overrides: dict[str, Any], record: BaseRecord | None) -> Pretrained:
    if record is None:
        return Pretrained(name, overrides, legacy_layout=True)
    if "vocab_size" in record.overrides:
        overrides = {"vocab_size": record.overrides["vocab_size"]} | overrides
    revision = record.revision if record.name == name else None
    base = Pretrained(name, overrides, revision=revision, legacy_layout=record.legacy_layout)
    base.lora_layout = record.lora_layout
    return base


def record_base(base: Pretrained, config: ModelConfig) -> BaseRecord:
    """Build the record that identifies the base model and the LoRA and freezing settings in a checkpoint."""
    adapter = base.adapter
    return BaseRecord(
        name=base.source.name,
        revision=base.source.revision,
        fingerprint=base.fingerprint,
        dtype=str(base.dtype).removeprefix("torch."),
        overrides=base.overrides,
        lora=None if config.lora is None else config.lora.model_dump(mode="json"),
        freeze=list(config.freeze),
        legacy_layout=base.legacy_layout,
        lora_layout=base.lora_layout,
        expert_quantization=config.expert_quantization,
        initial_adapter=None if adapter is None else _record_adapter(adapter),
        earlier_stages=[
            entry
            for entry in read_entries(base.source if adapter is None else adapter.source)
            if isinstance(entry, dict)
        ],
    )


def _record_adapter(adapter: StoredAdapter) -> AdapterRecord:
    return AdapterRecord(adapter.source.name, adapter.source.revision, adapter.fingerprint)


def has_checkpoint(config: FleetConfig) -> bool:
    """Return whether the run has a checkpoint on this host.

    If so, the pretrained model must be loaded with the revision and parameter layout recorded in that checkpoint.
    """
    return any(_latest_manifests(config))


def check_same_base(config: FleetConfig, model: ModelConfig, base: Pretrained | None) -> None:
    """Check that a fine-tuning run resumes with the same pretrained model.

    Raises `CheckpointError` if the pretrained weights, their quantization, the LoRA settings or the choice of frozen
    parameters differ from those recorded in the run's checkpoints. The weights are compared only if they are already
    downloaded.
    """
    for path, manifest in _latest_manifests(config):
        if difference := _difference(manifest.base, model, base):
            location = _describe_location(config, path, manifest.step)
            raise CheckpointError(
                f"{location}: this checkpoint was trained with {difference}; restore the original model settings "
                "and weights, or set another `name` to start a new run"
            )


def check_same_vocabulary(config: FleetConfig, tokenizer: PreTrainedTokenizerBase) -> None:
    """Raise `CheckpointError` if the run's checkpoints were trained with other token ids."""
    for path, manifest in _latest_manifests(config):
        if manifest.vocabulary and manifest.vocabulary.conflicts_with(tokenizer):
            raise CheckpointError(f"{_describe_location(config, path, manifest.step)}: {OTHER_VOCABULARY}")


def _describe_location(config: FleetConfig, path: Path, step: int) -> str:
    if path.match(UPLOADED_MANIFEST) and config.train.remote_storage:
        return f"step {step} of run {config.name} in {config.train.remote_storage}"
    return str(path)


def _difference(record: BaseRecord | None, config: ModelConfig, base: Pretrained | None) -> str | None:
    if difference := _adapter_difference(record, base):
        return difference
    before = _settings(record.lora, record.freeze) if record else _settings(None, [])
    now = _settings(None if config.lora is None else config.lora.model_dump(mode="json"), config.freeze)
    for field in before | now:
        if before.get(field) != now.get(field):
            return f"model.{field} {before.get(field)}, but the recipe has {now.get(field)}"
    if record is None:
        return None
    if base is None:
        return f"model.pretrained {record.name!r}, but the recipe has none"
    if record.expert_quantization != config.expert_quantization:
        return (
            f"model.expert_quantization {record.expert_quantization}, but the recipe has "
            f"{config.expert_quantization}, which changes the frozen experts"
        )
    # A hub revision is immutable, so it needs no download to be verified.
    is_pinned = record.revision is not None and record.revision == base.source.revision
    if not is_pinned and not base.source.needs_download and base.fingerprint != record.fingerprint:
        return (
            f"the base model {record.name!r} (fingerprint {record.fingerprint}), but {base.name!r} has different "
            f"weights (fingerprint {base.fingerprint})"
        )
    return None


def _adapter_difference(record: BaseRecord | None, base: Pretrained | None) -> str | None:
    before = record.initial_adapter if record else None
    now = base.adapter if base else None
    if before is None:
        return None if now is None else f"no model.adapter, but the recipe has {now.name!r}"
    if now is None:
        return f"model.adapter {before.name!r}, but the recipe has none"
    if before.fingerprint != now.fingerprint:
        return (
            f"model.adapter {before.name!r} (fingerprint {before.fingerprint}), but {now.name!r} has different "
            f"weights (fingerprint {now.fingerprint})"
        )
    return None


def _settings(lora: dict[str, Any] | None, freeze: list[str]) -> dict[str, Any]:
    """Return the fine-tuning settings that must stay the same when a run resumes.

    These are the LoRA settings and the list of frozen parameters. LoRA dropout may change and is omitted. Lists are
    sorted, so that their order does not affect comparisons.
    """
    settings: dict[str, Any] = {"lora": "off" if lora is None else "on", "freeze": freeze}
    settings |= {f"lora.{field}": value for field, value in (lora or {}).items() if field != "lora_dropout"}
    return {
        field: sorted(set(value)) if isinstance(value, list) else value for field, value in settings.items()
    }


def _latest_manifests(config: FleetConfig) -> Iterator[tuple[Path, Manifest]]:
    """Yield the latest readable checkpoint manifest of each cluster whose run directory is on this host."""
    for cluster in config.fleet().names:
        if latest := latest_manifest(config.run_directory / cluster):
            path, fields = latest
            with suppress(CheckpointError):  # resuming reports damaged checkpoints
                yield path, Manifest.from_json(fields, str(path))
