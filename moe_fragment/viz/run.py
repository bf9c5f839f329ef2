"""A recorded run as the figures need it: its log, fleet, placement and recipe."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from moe_fragment.observe import RunLog, RunLogError
from moe_fragment.observe.tables import links_made
from moe_fragment.placement import Placement, PlacementError
from moe_fragment.schema import ConfigError, FieldError, load_yaml
from moe_fragment.settings.spelling import to_internal
from moe_fragment.topology import Topology
from moe_fragment.viz.charts import Floats


class Run:
    """Opens a run, finished or still being written; reads nothing else before it is asked for.

    Args:
        path: a run directory, one cluster's, or several of one run.

    Raises:
        RunLogError: there is no readable run; one sentence.
    """

    def __init__(self, path: str | Path | Sequence[str | Path]) -> None:
        self.log = RunLog(path)

    @property
    def name(self) -> str:
        """Name of the run, with a word on how its links were made."""
        return self.log.name + links_made(self.log.emulated)

    @property
    def clusters(self) -> tuple[str, ...]:
        """Names, in topology order."""
        return self.log.clusters

    @cached_property
    def topology(self) -> Topology | None:
        """The fleet; None where its file is missing."""
        path = self._beside("topology.yaml")
        try:
            return None if path is None else Topology.load(path)
        except ConfigError as error:
            raise RunLogError(str(error)) from None

    @cached_property
    def placement(self) -> Placement | None:
        """Which cluster holds which expert; None where its file is missing."""
        path = self._beside("placement.json")
        if path is None:
            return None
        try:
            return Placement.from_dict(json.loads(path.read_text(encoding="utf-8")))
        except (PlacementError, ValueError) as error:
            raise RunLogError(f"{path}: {error}") from None

    @cached_property
    def recipe(self) -> dict[str, Any]:
        """The recipe as resolved, files inlined; empty where its file is missing."""
        path = self._beside("recipe.yaml")
        if path is None:
            return {}
        try:
            return to_internal(load_yaml(path))
        except (ConfigError, FieldError) as error:
            raise RunLogError(f"{error} (damaged or half-written)") from None

    @cached_property
    def layer_names(self) -> tuple[str, ...]:
        """Number in the model of each MoE layer, L of them."""
        if self.placement is not None and len(self.placement.layers) == self.log.layers:
            return tuple(map(str, self.placement.layers))
        return tuple(map(str, range(self.log.layers)))

    @cached_property
    def owners(self) -> tuple[tuple[tuple[int, ...], ...], ...]:
        """[L][E] clusters that hold each expert; empty where it was not recorded."""
        if self.placement is None:
            return ()
        layers = list(self.placement.layers)
        return tuple(
            tuple(self.placement.holders(layer, expert) for expert in range(self.placement.num_experts))
            for layer in layers
        )

    @cached_property
    def capacity(self) -> Floats:
        """[C source, C target] bytes per second that each link carries; NaN where it is not known."""
        count = len(self.clusters)
        found = np.full((count, count), np.nan)
        if self.topology is None:
            return found
        for link in self.topology.links:
            if link.source in self.clusters and link.target in self.clusters:
                place = self.clusters.index(link.source), self.clusters.index(link.target)
                found[place] = link.bandwidth_bytes_per_s
        return found

    def _beside(self, name: str) -> Path | None:
        """A file of some cluster's directory; they all wrote the same."""
        return next((path for d in self.log.directories if (path := d / name).exists()), None)
