"""Resumes a run after clusters have been added, removed or reordered.

The checkpoints are rewritten for the new list of clusters. The catalog prefers the old ones until all new ones exist.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from moe_fragment.catalog.states import State
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import Manifest
from moe_fragment.fabric import FleetConfigError, FleetError
from moe_fragment.prose import join_names
from moe_fragment.settings.cluster_list import describe_change


@dataclass(frozen=True)
class TopologyChange:
    """A change of a run's cluster list. Every cluster holds an identical copy of this record."""

    record: dict[str, Any]
    """The entry to add to `Progress.topology_changes`."""

    @staticmethod
    def agree(checkpointer: Checkpointer, state: State, manifests: Sequence[Manifest]) -> TopologyChange:
        """Build the same record of added and removed clusters on every rank. Collective over the fleet.

        Args:
            state: the state from which the run resumes.
            manifests: those of the state's checkpoints that this cluster has opened.

        Raises:
            FleetError: the run cannot continue with the new list. No checkpoint has been modified.
        """
        fabric = checkpointer.fabric
        names = fabric.names
        before = state.trunk.clusters
        step = state.step
        if absent := [name for index, name in enumerate(names) if index not in fabric.present]:
            raise FleetError(
                f"the recipe {describe_change(before, names)}; this change needs every cluster in the new list, but "
                f"{join_names(absent)} did not join; start each missing cluster, or remove it from the topology"
            )
        local = []
        for manifest in manifests:
            former = manifest.topology_changes[-1]["positions"] if manifest.topology_changes else {}
            positions = former | manifest.consumed_by | {manifest.cluster: manifest.consumed}
            local.append({"split": manifest.data_split, "positions": positions})
        reports = [report for cluster in fabric.gather("data positions", local) for report in cluster]
        if reports[0]["split"].keys() != checkpointer.data_split.keys():
            raise FleetConfigError(
                f"the checkpoint of step {step} does not record how the training data was divided among the "
                "clusters, so a new cluster list would repeat sequences; "
                f"first train at least one more step with the clusters {', '.join(before)}"
            )
        positions = {
            name: max(report["positions"].get(name, 0) for report in reports)
            for name in sorted({*before, *names, *reports[0]["positions"]})
        }
        record = {
            "step": step,
            "before": [*before],
            "after": [*names],
            "replaced_on": [name for name in names if name in state.members],
            "positions": positions,
            "data_split": reports[0]["split"],
        }
        return TopologyChange(record)

    def apply(self, manifest: Manifest) -> Manifest:
        """Return a copy of a checkpoint's manifest, updated for the new list of clusters except for its sync state.

        This change is also appended to the manifest's history of topology changes.
        """
        positions = {name: self.record["positions"][name] for name in self.record["after"]}
        return replace(
            manifest,
            topology_changes=[*manifest.topology_changes, self.record],
            consumed=positions[manifest.cluster],
            consumed_by=positions,
            merged_by=positions,  # a lost cluster must not rewind into the previous division of the data
            absent=[],
            saved_alone=False,
            paces={},
            prices={},
            debts={},
        )
