"""Which kind of run a recipe is."""

from __future__ import annotations

import contextlib

from moe_fragment.fault_tolerance.watchdog import PeerWatch
from moe_fragment.runtime.manager import ClusterRun
from moe_fragment.runtime.process_group import World
from moe_fragment.runtime.recovery_policy import ChainRun
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.pipeline_partition import NoLayersError
from moe_fragment.train.replay import ReplayedRun


class _ReplayedChain(ReplayedRun, ChainRun):
    """A step of a chain, once more."""


def begin_run(recipe: Recipe, world: World, watch: PeerWatch) -> ClusterRun | None:
    """This rank's part of the run; None for a cluster that has asked a chain to start again with it."""
    kinds = (ClusterRun, ChainRun) if recipe.train.replay is None else (ReplayedRun, _ReplayedChain)
    with contextlib.suppress(NoLayersError):
        return kinds[recipe.chain is not None](recipe, world, watch)
    return None
