"""What a step or an evaluation measured, from where it was counted into the journal."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from moe_fragment.callbacks.integrity import Witness
from moe_fragment.callbacks.metrics import measure
from moe_fragment.callbacks.log_writer import Journal
from moe_fragment.fabric import Fabric
from moe_fragment.observe.layout import WEIGHTS_CHANGED
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.runtime.optimizer_step import StepReport
from moe_fragment.settings.recipe import Recipe
from moe_fragment.sync import SyncReport
from moe_fragment.train.train_module import Trained


class Recorder:
    """Drains the counters of one rank; every method is collective over its cluster.

    Args:
        recipe: the run.
        fabric: counts bytes and seconds.
        trained: counts routed tokens.
        journal: where it goes.
    """

    def __init__(self, recipe: Recipe, fabric: Fabric, trained: Trained, journal: Journal) -> None:
        self._recipe, self._fabric, self._trained, self._journal = recipe, fabric, trained, journal
        self._clusters = recipe.fleet().names
        self.witness = Witness(trained.stepper, fabric)

    def step(self, step: int, report: StepReport, syncs: Sequence[SyncReport]) -> float:
        """A step that is done, counted from 1, and the syncs after it; returns the seconds that it was computed for."""
        stepper = self._trained.stepper
        measured = measure(
            self._fabric,
            stepper.statistics.drain(),
            report,
            syncs,
            self._clusters,
            stepper.sync.codec_loss(),
            stages=self._recipe.stages_of(self._clusters[self._fabric.cluster]),
            micro_batches=self._recipe.train.accumulation,
            exchange_every=self._recipe.experts.exchange_every,
            seen=self.witness.seen(),
        )
        rate = learning_rate(self._recipe.train, step - 1)
        measured.scalars.update(self.witness.scalars(measured.seen, rate))
        for change in self.witness.changes(measured.seen):
            said = f"{change['weights']} of rank {change['rank']} changed by themselves in step {step}"
            self._journal.event(WEIGHTS_CHANGED, f"{said}; its memory may be faulty", step, **change)
        present = self._fabric.present
        absent = [name for index, name in enumerate(self._clusters) if index not in present]
        self._journal.step(step, report, measured, rate, absent)
        return measured.scalars["compute_s"]

    def evaluation(self, step: int, loss: float, tokens: int) -> None:
        """A held-out loss after `step`, and the bytes it took, which are not to be booked on the next step."""
        # What a fragment under way sends meanwhile belongs to the trunk.
        drained = self._fabric.meter.drain(without="trunk").values()
        sent = sum(traffic.sent + traffic.sent_framing for traffic in drained)
        sent = int(self._fabric.cluster_sum(torch.tensor([sent])))
        self._journal.evaluation(step, loss, tokens, sent, **self.witness.recomputed())
