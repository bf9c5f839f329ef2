"""The settings and the connection with which a rank trains."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from moe_fragment.fabric import Fabric
from moe_fragment.runtime.rank import RankInfo
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Topology


@dataclass(frozen=True)
class RunContext:
    """What stays fixed on a rank from `FleetManager.prepare` to the end of training."""

    config: FleetConfig
    """The settings, including the schedule that was passed to `prepare`."""
    topology: Topology
    rank: RankInfo
    directory: Path
    """This cluster's directory for checkpoints and the run log."""
    fabric: Fabric
