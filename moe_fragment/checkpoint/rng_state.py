"""Seeds, saves and restores each rank's random number generators."""

from __future__ import annotations

import os
import random
from collections.abc import Mapping

import numpy as np
import torch

CPU, ACCELERATOR = "random", "random-accelerator"
RANDOM_KINDS = (CPU, ACCELERATOR)
"""Checkpoint tensor kinds for torch's RNG states. Python's and NumPy's generators are not saved."""


def seed_everything(seed: int, cluster: int, rank: int) -> None:
    """Seed Python, NumPy and torch with a seed that differs for every cluster and rank."""
    mixed = seed * 1_000_003 + cluster * 1_009 + rank
    random.seed(mixed)
    np.random.seed(mixed % 2**32)
    torch.manual_seed(mixed)


def random_state() -> dict[str, torch.Tensor]:
    """Return the states of this rank's CPU and accelerator generators, keyed by their names in a checkpoint."""
    states = {CPU: torch.get_rng_state()}
    if _uses_accelerator():
        states[ACCELERATOR] = torch.get_device_module().get_rng_state()
    return states


def restore_random_state(states: Mapping[str, torch.Tensor | None]) -> None:
    """Restore torch's RNG states. A generator without a saved state, as on a new rank, is left unchanged."""
    if (state := states.get(CPU)) is not None:
        torch.set_rng_state(state)
    if (state := states.get(ACCELERATOR)) is not None and _uses_accelerator():
        torch.get_device_module().set_rng_state(state)


def _uses_accelerator() -> bool:
    """Return False on the ranks of a CPU cluster, which must not initialize their host's accelerators."""
    return os.environ.get("DS_ACCELERATOR") != "cpu" and torch.accelerator.is_available()
