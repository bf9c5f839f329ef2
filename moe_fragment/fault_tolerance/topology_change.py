"""Resumes a run after clusters have been added, removed or reordered.

The checkpoints are rewritten for the new list of clusters. `lineage.py` explains how that rewrite is made atomic.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import Checkpoint, Manifest
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.donors import Inventory
from moe_fragment.fault_tolerance.expert_backup import held_only_by
from moe_fragment.fault_tolerance.start_agreement import try_on_cluster, vote
from moe_fragment.placement import Placement
from moe_fragment.run_directory import checkpoint_path
from moe_fragment.settings.cluster_list import check_change, describe_change
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.sync.saved_state import with_clusters


@dataclass(frozen=True)
class TopologyChange:
    """A change of a run's cluster list. Every cluster holds an identical copy of this record."""

    placement: Placement
    """The placement before the change."""
    record: dict[str, Any]
    """The entry to add to `Progress.topology_changes`."""

    @staticmethod
    def agree(
        config: FleetConfig,
        checkpointer: Checkpointer,
        step: int,
        before: Sequence[str],
        holders: Sequence[int],
    ) -> TopologyChange:
        """Build the same record of added and removed clusters on every rank. Collective over the fleet.

        Args:
            config: the configuration with the new list of clusters.
            step: the step of the checkpoint from which the run resumes.
            before: the cluster names before the change.
            holders: the indices of the clusters that have a checkpoint of `step`.

        Raises:
            ConfigError, FleetError: the run cannot continue with the new list. No checkpoint has been modified.
        """
        fabric, names = checkpointer.fabric, checkpointer.fabric.names
        check_change(config, before)
        if absent := [name for index, name in enumerate(names) if index not in fabric.present]:
            raise FleetError(
                f"the recipe {describe_change(before, names)}; this change needs every cluster in the new list, but "
                f"{' and '.join(absent)} did not join; start each missing cluster, or remove it from the topology"
            )
        local: dict[str, Any] = {}

        def read() -> None:
            if fabric.local_rank == 0 and fabric.cluster in holders:
                manifest = Checkpoint(checkpoint_path(checkpointer.directory, step)).manifest
                former = manifest.topology_changes[-1]["positions"] if manifest.topology_changes else {}
                positions = former | manifest.consumed_by | {manifest.cluster: manifest.consumed}
                local.update(
                    placement=manifest.placement.to_dict(), split=manifest.data_split, positions=positions
                )

        if refusal := vote(fabric, "manifest status", try_on_cluster(fabric, read), {}):
            raise refusal
        reports = [report for report in fabric.gather("data positions", local) if report]
        if reports[0]["split"].keys() != checkpointer.data_split.keys():
            raise FleetError(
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
            "replaced_on": [names[cluster] for cluster in holders],
            "positions": positions,
            "data_split": reports[0]["split"],
        }
        return TopologyChange(Placement.from_dict(reports[0]["placement"]), record)

    @property
    def retired(self) -> list[str]:
        """The names of the clusters that leave the run."""
        return [name for name in self.record["before"] if name not in self.record["after"]]

    def check_sources(self, inventories: Mapping[int, Inventory], may_be_stale: Collection[str]) -> None:
        """Check that the experts of removed clusters can be restored from a checkpoint or backup.

        Args:
            inventories: the contents of each cluster's checkpoint and backups.
            may_be_stale: the removed clusters for which the user accepts outdated expert weights.

        Raises:
            FleetError: an expert has no copy, or has only an outdated copy that `may_be_stale` does not allow.
        """
        step, needed = self.record["step"], {name for entry in inventories.values() for name in entry.needs}
        sources = [
            contents
            for entry in inventories.values()
            for contents in (entry.checkpoint, *entry.backups.values())
            if contents
        ]
        orphans = set(held_only_by(self.placement, self.retired, needed))
        stale = orphans.difference(*(source.names for source in sources if source.step == step))
        clusters = ",".join(self.retired)
        problem = (
            f"the recipe removes {' and '.join(self.retired)}, whose experts of step {step} are on no remaining "
            f"cluster. To transfer these experts, first run the previous topology with placement.hand_over=[{clusters}]"
        )
        if stale.difference(*(source.names for source in sources)):
            raise FleetError(
                f"{problem}. Alternatively, copy the removed cluster's run directory next to the run directory of a "
                "remaining cluster. There is no backup to restore these experts from"
            )
        if stale.difference(held_only_by(self.placement, may_be_stale, stale)):
            oldest = min(max(source.step for source in sources if name in source.names) for name in stale)
            raise FleetError(
                f"{problem}. If the removed cluster is gone for good, keep the new topology and add "
                f"placement.retire_from_backup=[{clusters}] to use its experts of step {oldest} from a backup"
            )

    def apply(self, manifest: Manifest) -> Manifest:
        """Return a copy of a checkpoint's manifest, updated for the new list of clusters.

        This change is also appended to the manifest's history of topology changes.
        """
        before, after = self.record["before"], self.record["after"]
        positions = {name: self.record["positions"][name] for name in after}
        return replace(
            manifest,
            topology_changes=[*manifest.topology_changes, self.record],
            consumed=positions[manifest.cluster],
            consumed_by=positions,
            merged_by=positions,  # a lost cluster must not rewind into the previous division of the data
            sync=with_clusters(manifest.sync, before, after),
            absent=[],
            paces={},
            prices={},
            debts={},
        )
