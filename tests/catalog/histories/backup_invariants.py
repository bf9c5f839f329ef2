"""What must hold for pinned experts on separate disks. The model knows every save, also after its disk is lost."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

from tests.catalog.histories.model import Saved, Trunk, latest_saves
from tests.catalog.histories.world import Disk, View, World


class AbandonedBackupWins(AssertionError):
    """A known fault: when backups are passed on, one from an abandoned history outranks one from the current."""


class SavesAreForgotten(AssertionError):
    """A known fault: experts are reset unasked if no stored step shows that their cluster has taken part."""


class BackupAudit:
    def __init__(self, world: World, disks: Mapping[str, Disk]) -> None:
        self._world = world
        self._disks = disks
        self._saves: dict[str, set[Trunk]] = defaultdict(set)

    def record_save(self, cluster: str, trunk: Trunk) -> None:
        if cluster in trunk.participants:
            self._saves[cluster].add(trunk)

    @contextmanager
    def keeping_last_copies(self, trunk: Trunk, actor: str, passed_on: Saved | None = None) -> Iterator[None]:
        """Check that no expert loses its latest saved state on the way to `trunk`."""
        before = latest_saves(self._stored(self._disks), trunk)
        yield
        after = latest_saves(self._stored(self._disks), trunk)
        for expert, step in before.items():
            if after.get(expert, 0) < step:
                is_known = passed_on is not None and _may_be_abandoned(passed_on, trunk)
                error = AbandonedBackupWins if is_known else AssertionError
                raise error(f"lost: {actor} has deleted the last copy of expert {expert} of step {step}")

    def check_two_copies(self, trunk: Trunk, present: Collection[str]) -> None:
        """Check that the latest state of each expert that the `present` clusters store is on two of their disks."""
        if len(present) < 2:
            return
        stored = self._stored(present)
        on_each_disk = [latest_saves(self._stored([name]), trunk) for name in present]
        for expert, step in latest_saves(stored, trunk).items():
            if sum(steps.get(expert) == step for steps in on_each_disk) < 2:
                passed_on = [saved for saved in stored if saved.cluster not in present]
                is_known = any(
                    expert in saved.experts and _may_be_abandoned(saved, trunk) for saved in passed_on
                )
                error = AbandonedBackupWins if is_known else AssertionError
                raise error(f"exposed: expert {expert} of step {step} is on one disk")
        self._world.counts["two copies"] += 1

    def check_initial_weights(self, view: View, trunk: Trunk, cluster: str) -> None:
        """Check that `cluster` may get initial weights although the user has not asked for them."""
        if saves := sum(saved.leads_to(trunk) for saved in self._saves[cluster]):
            history = [saved for saved in view.intact if saved.trunk.leads_to(trunk)]
            is_known = all(cluster in saved.absent for saved in history)
            error = SavesAreForgotten if is_known else AssertionError
            raise error(f"reset: {cluster} gets initial weights unasked after {saves} saves")
        self._world.note("initial weights before a save", cluster)

    def check_refusal(self, view: View, chosen: Saved) -> None:
        """Check that experts which are called lost were trained, and are not in sight."""
        trunk = chosen.trunk
        trained = {expert for earlier in (trunk, *trunk.ancestors) for expert in earlier.trained_experts}
        lost = trained - latest_saves(view.intact, trunk).keys()
        assert lost, "stuck: experts are called lost, but are stored or untrained"
        if any(not saved.is_whole and lost.intersection(saved.experts) for saved in view.intact):
            self._world.note("only an abandoned backup is left")

    def _stored(self, hosts: Collection[str]) -> list[Saved]:
        return [self._world.truth(piece) for name in hosts for piece in self._disks[name].pieces]


def _may_be_abandoned(backup: Saved, trunk: Trunk) -> bool:
    """A rebuilt checkpoint has the number of the start that wrote it, also if that start was abandoned."""
    return backup.is_rebuilt or not backup.trunk.leads_to(trunk)
