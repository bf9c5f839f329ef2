"""What must hold for pinned experts on separate disks. The model knows every save, also after its disk is lost."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

from tests.catalog.histories.model import Saved, Trunk, latest_saves
from tests.catalog.histories.world import Disk, View, World


class BackupAudit:
    def __init__(self, world: World, disks: Mapping[str, Disk]) -> None:
        self._world = world
        self._disks = disks
        self._saves: dict[str, set[Trunk]] = defaultdict(set)

    def record_save(self, cluster: str, trunk: Trunk) -> None:
        if cluster in trunk.participants:
            self._saves[cluster].add(trunk)

    @contextmanager
    def keeping_last_copies(self, trunk: Trunk, actor: str) -> Iterator[None]:
        """Check that no expert loses its latest saved state on the way to `trunk`."""
        before = latest_saves(self._stored(self._disks), trunk)
        yield
        after = latest_saves(self._stored(self._disks), trunk)
        for expert, step in before.items():
            is_kept = after.get(expert, 0) >= step
            assert is_kept, f"lost: {actor} has deleted the last copy of expert {expert} of step {step}"

    def check_two_copies(self, trunk: Trunk, present: Collection[str]) -> None:
        """Check that the latest state of each expert that the `present` clusters store is on two of their disks."""
        if len(present) < 2:
            return
        stored = self._stored(present)
        on_each_disk = [latest_saves(self._stored([name]), trunk) for name in present]
        for expert, step in latest_saves(stored, trunk).items():
            copies = sum(steps.get(expert) == step for steps in on_each_disk)
            assert copies >= 2, f"exposed: expert {expert} of step {step} is on one disk"
        self._world.counts["two copies"] += 1

    def check_initial_weights(self, trunk: Trunk, cluster: str) -> None:
        """Check that `cluster` may get initial weights although the user has not asked for them."""
        saves = sum(saved.leads_to(trunk) for saved in self._saves[cluster])
        assert not saves, f"reset: {cluster} gets initial weights unasked after {saves} saves"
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
