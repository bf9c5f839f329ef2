"""Finds and verifies the base model of a checkpoint that is being exported."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.checkpoint.compatibility import other_model
from moe_fragment.checkpoint.format import CheckpointError, Manifest
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.schema import ConfigError

_REMEDY = "pass the directory or hub name of the original base model with --base"


def find_base(manifest: Manifest, given: str | Path | None) -> tuple[Pretrained | None, list[str]]:
    """Open the recorded or `given` base model.

    A full fine-tune has all its weights in the checkpoint, so it stays exportable after its base is gone.

    Returns:
        The base model or None, and what the export leaves out without it.

    Raises:
        CheckpointError: a base that is given or required is unavailable, or is not the one used in training.
    """
    record = manifest.base
    if record is None and not manifest.model.get("_name_or_path"):
        if given is not None:
            raise CheckpointError("this run was trained from scratch and has no base model; omit --base")
        return None, []
    problem = "the checkpoint does not identify the base model"
    if name := given or (record.name if record else None):
        try:
            return _open(manifest, str(name)), []
        except ConfigError as error:
            problem = f"the base model {str(error).removeprefix('model.pretrained: ')}"
    if given is not None or (record and record.is_required):
        raise CheckpointError(f"{problem}; {_REMEDY}")
    return None, [f"any files, tensors and config keys that only the base has, because {problem}; {_REMEDY}"]


def _open(manifest: Manifest, name: str) -> Pretrained:
    record = manifest.base
    revision = record.revision if record and record.name == name else None
    base = Pretrained(
        name,
        record.overrides if record else None,
        revision=revision,
        legacy_layout=manifest.has_legacy_layout,
    )
    config = base.config.to_dict()
    # Another version of transformers may have other fields.
    for key in sorted(config.keys() & manifest.model.keys() - base.config.sub_configs.keys()):
        if other_model({key: manifest.model[key]}, {key: config[key]}):
            raise ConfigError(
                f"{name!r} has {key} {config[key]!r}, but training used {manifest.model[key]!r}"
            )
    if record and base.fingerprint != record.fingerprint:
        raise ConfigError(
            f"{name!r} has different weights (fingerprint {base.fingerprint}) than training used ({record.fingerprint})"
        )
    return base
