"""Hashes the settings that must be equal on all clusters. Stored runs hold these hashes, so they must not change."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from moe_fragment.catalog.parts import short_hash
from moe_fragment.settings.objectives import OBJECTIVE_FIELDS
from moe_fragment.settings.train import TrainConfig

_UNHASHED_DEFAULTS = {
    "recipe model.adapter": None,
    "recipe model.expert_quantization": "none",
    "recipe sync.requantize": None,
    "recipe train.branch": None,
    "recipe train.decay_steps": None,
    "recipe train.early_stopping_patience": None,
    "recipe train.keep_best_checkpoint": True,
    "recipe train.keep_milestones": 0,
    "recipe train.objective": None,
    **{f"recipe train.{name}": TrainConfig.model_fields[name].default for name in OBJECTIVE_FIELDS},
    "recipe train.sample_tokens": 0,
    "recipe train.skip_batches": None,
    "recipe train.skip_spikes": False,
}
"""Settings that the fingerprints of earlier releases lack. At these values, they are left out of the hash."""


def hash_facts(facts: Mapping[str, Any]) -> str:
    """Return the fingerprint for the result of `FleetConfig.facts`. The run's length follows a slash."""
    hashed = dict(facts)
    for key, default in _UNHASHED_DEFAULTS.items():
        if hashed.get(key) == default:
            hashed.pop(key, None)
    length = [hashed.pop(f"recipe train.{field}", None) for field in ("steps", "epochs")]
    return f"{short_hash(hashed)}/{short_hash(length)}"
