"""Finds and verifies the base model of a checkpoint that is being exported."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.checkpoint.compatibility import config_mismatch
from moe_fragment.checkpoint.format import CheckpointError, Manifest
from moe_fragment.export.errors import BASE_OPTION, MissingBaseError
from moe_fragment.launch.platforms.upload_paths import original_path
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.schema import ConfigError

_REMEDY = f"pass the directory or hub name of the original base model {BASE_OPTION}"


def find_base(
    manifest: Manifest, given: str | Path | None, *, needs_weights: bool = True
) -> tuple[Pretrained | None, str]:
    """Open the pretrained model that training started from.

    `given` overrides the model named in the checkpoint's manifest. A full fine-tune can be exported without this base
    model, because its checkpoint has all the weights. Unless the caller `needs_weights`, none are downloaded.

    Returns:
        The base model, or None if none is available. For a model that has one, also the reason and the remedy.

    Raises:
        CheckpointError: the base model is unavailable although it is required or was passed as `given`.
            Also raised if it differs from the model used in training.
    """
    record = manifest.base
    if record is None and not manifest.model.get("_name_or_path"):
        if given is not None:
            raise CheckpointError("this run was trained from scratch and has no base model; omit --base")
        return None, ""
    problem = "the checkpoint does not identify the base model"
    if name := given or (original_path(record.name) if record else None):
        try:
            return _open(manifest, str(name), needs_weights=needs_weights), ""
        except ConfigError as error:
            problem = f"the base model {str(error).removeprefix('model.pretrained: ')}"
    if given is not None or (record and record.is_required):
        raise MissingBaseError(f"{problem}; {_REMEDY}")
    return None, f"{problem}; {_REMEDY}"


def find_script_base(manifest: Manifest, given: str | Path | None, unsaved: Sequence[str]) -> Pretrained:
    """Open the pretrained model that a user's own training script started from.

    Any changes that the script made to the model's configuration are applied again.

    Args:
        given: a model name or path to use instead of the one in `manifest`.
        unsaved: the names of frozen parameters that the checkpoint omits, for the error message.

    Raises:
        CheckpointError: the pretrained model cannot be found or does not match the checkpoint.
    """
    problem = "the model was not loaded with from_pretrained"
    if name := str(given or manifest.model.get("_name_or_path") or ""):
        revision = manifest.frozen.revision if manifest.frozen and given is None else None
        try:
            return open_script_base(name, manifest.model, revision)
        except ConfigError as error:
            problem = f"the base model {name!r} is unavailable or differs from the trained model ({error})"
    if unsaved:
        problem = f"checkpoints omit frozen parameters such as {unsaved[0]}, and {problem}"
    raise MissingBaseError(
        f"{problem}. Pass the model that training started from {BASE_OPTION}; if the script builds or modifies that "
        "model, save it with save_pretrained() before passing it to moe_fragment."
    )


def open_script_base(name: str, trained: Mapping[str, Any], revision: str | None) -> Pretrained:
    """Open the model `name` with the changes that make its configuration equal to `trained`."""
    changed = _changed_fields(trained, Pretrained(name, revision=revision).config)
    return Pretrained(
        name, {key: trained[key] for key in changed if key != "architectures"}, revision=revision
    )


def _changed_fields(trained: Mapping[str, Any], config: Any) -> list[str]:
    """Return the fields that affect the model's outputs and differ between `config` and the checkpoint."""
    fields = config.to_dict()
    # Another version of transformers may have other fields.
    common = fields.keys() & trained.keys() - config.sub_configs.keys()
    return [key for key in sorted(common) if config_mismatch({key: trained[key]}, {key: fields[key]})]


def _open(manifest: Manifest, name: str, *, needs_weights: bool) -> Pretrained:
    record = manifest.base
    revision = record.revision if record and record.name == name else None
    base = Pretrained(
        name,
        record.overrides if record else None,
        revision=revision,
        legacy_layout=manifest.has_legacy_layout,
    )
    for key in _changed_fields(manifest.model, base.config):
        value = base.config.to_dict()[key]
        raise ConfigError(
            f"{name!r} has {key}={value!r} in its config, but training used {manifest.model[key]!r}"
        )
    # A hub revision is immutable, so it needs no download to be verified.
    is_verified = not needs_weights and revision is not None and base.source.needs_download
    if record and not is_verified and base.fingerprint != record.fingerprint:
        raise ConfigError(
            f"{name!r} has different weights from the model that training started from: expected fingerprint "
            f"{record.fingerprint}, got {base.fingerprint}"
        )
    return base
