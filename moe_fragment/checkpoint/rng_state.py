"""Seeds, saves and restores each rank's random number generators."""

from __future__ import annotations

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
    if torch.cuda.is_available():
        states[ACCELERATOR] = torch.cuda.get_rng_state()
    return states


def restore_random_state(states: Mapping[str, torch.Tensor | None]) -> None:
    """Restore torch's RNG states. A generator without a saved state, as on a new rank, is left unchanged."""
    if (state := states.get(CPU)) is not None:
        torch.set_rng_state(state)
    if (state := states.get(ACCELERATOR)) is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state)
