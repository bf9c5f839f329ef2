"""Compare a cross-cluster pipeline's step time, bubble and waits on delayed links with the planner's formula.

Each cluster is one rank in a network namespace, and every packet between clusters is delayed (needs root). Layers sleep
to a fixed duration, twice as long in backward, so that three stages do not compete for two cores. The formula in
`planning.pipeline_partition` receives the configured links and each cluster's measured busy time, which includes the
embedding, head and engine. Figures are medians over all steps but the first.
"""

from __future__ import annotations

import itertools
import statistics
import time
from dataclasses import dataclass
from typing import Any

from benchmarks import fleet
from benchmarks.fleet import Rank, Wiring, say
from benchmarks.relay import Hop, network
from benchmarks.train.throughput import LEARNING_RATE, Case, batch_of, build_fragmented
from moe_fragment.planning import pipeline_partition as chain

FORWARD_S = 0.15
HIDDEN, SEQUENCE = 64, 64


@dataclass(frozen=True)
class Setting:
    """One benchmark case: the layers per cluster, the number of one-sequence micro-batches, and the link speed."""

    layers: tuple[int, ...]
    micro_batches: int
    mbit_per_s: float
    rtt_ms: float

    @property
    def case(self) -> Case:
        """The model and its batch."""
        sizes = {
            "hidden": HIDDEN,
            "layers": sum(self.layers),
            "sequence": SEQUENCE,
            "sequences": self.micro_batches,
        }
        return Case(sizes=(1,) * len(self.layers), stage=1, experts=4, top_k=2, **sizes)

    @property
    def transfer_s(self) -> float:
        """Time to transfer one micro-batch's fp32 activations."""
        return 4 * HIDDEN * SEQUENCE / (self.mbit_per_s * 1e6 / 8)

    def behind(self, *, covered: bool) -> tuple[int, ...]:
        """Return each cluster's warm-up micro-batches, with or without the extra ones that hide link delays."""
        period_s, each_s = 3 * FORWARD_S * max(self.layers), self.transfer_s
        cover = chain.link_warmup(period_s=period_s, there_s=each_s, back_s=each_s, rtt_s=self.rtt_ms / 1e3)
        return chain.warmup_counts([1] * len(self.layers), [cover * covered] * (len(self.layers) - 1))


SETTINGS = (
    Setting((1, 1), 8, 10, 100),
    Setting((1, 1), 8, 1, 400),
    Setting((2, 1), 8, 2, 200),
    Setting((1, 2), 4, 2, 200),
    Setting((1, 1, 1), 8, 10, 100),
    Setting((1, 1, 1), 16, 1, 400),
    Setting((1, 2, 1), 8, 2, 200),
)


def pad_layer_times(model: Any) -> None:
    """Pad each decoder layer's forward to `FORWARD_S`, and its backward to twice that."""
    began_s = 0.0

    def begin(*_: Any) -> None:
        nonlocal began_s
        began_s = time.monotonic()

    for layer in model.model.layers:
        layer.register_forward_pre_hook(begin)
        layer.register_forward_hook(lambda *_: time.sleep(max(0, began_s + FORWARD_S - time.monotonic())))
        layer.register_full_backward_pre_hook(begin)
        layer.register_full_backward_hook(
            lambda *_: time.sleep(max(0, began_s + 2 * FORWARD_S - time.monotonic()))
        )


def run(rank: Rank, setting: Setting, behind: tuple[int, ...], first: int, steps: int) -> dict[str, float]:
    """Return the median step time and cross-cluster wait time, in seconds."""
    from moe_fragment.backends.deepspeed.pipeline.cross_cluster_partition import ClusterPartition
    from moe_fragment.fabric import OK

    cut = ClusterPartition(tuple(range(len(setting.layers))), setting.layers, behind)
    build_fragmented(rank, setting.case, micro_batches=setting.micro_batches, chain=cut)
    stepper = rank.keep["stepper"]
    pad_layer_times(stepper.engine.module)
    reports = [
        stepper.step(
            step, batch_of(setting.case, step, 0).parts(setting.micro_batches), learning_rate=LEARNING_RATE
        )
        for step in range(first, first + steps + 1)
    ][1:]
    assert all(report.outcome == OK for report in reports), reports[-1].reason
    return {
        name: statistics.median(getattr(report, name) for report in reports)
        for name in ("step_s", "wan_wait_s")
    }


def measure(setting: Setting, steps: int) -> dict[str, Any]:
    """Measure one setting and return its table row."""
    clusters, rtt_s = len(setting.layers), setting.rtt_ms / 1e3
    hop = Hop(setting.mbit_per_s * 1e6 / 8, rtt_s / 2)
    with (
        network(clusters, dict.fromkeys(itertools.permutations(range(clusters), 2), hop)) as joined,
        fleet.start(Wiring(sizes=(1,) * clusters, network=joined)) as (group,),
    ):
        ranks = group.run(run, setting, setting.behind(covered=True), 0, steps)
        bare = group.run(run, setting, setting.behind(covered=False), steps + 1, 1)
    busy_C = [(rank["step_s"] - rank["wan_wait_s"]) / setting.micro_batches for rank in ranks]
    passes_C = [(busy_s / 3, 2 * busy_s / 3) for busy_s in busy_C]
    away_s = [2 * setting.transfer_s + rtt_s] * (clusters - 1)
    # The first cluster's commit vote reaches the others while its next activations are in flight.
    expected_s = chain.step_s(passes_C, away_s, setting.behind(covered=True), setting.micro_batches)
    waits_C = [expected_s - setting.micro_batches * sum(passes) for passes in passes_C]
    measured_s = statistics.mean(rank["step_s"] for rank in ranks)
    row = {
        "layers": " + ".join(map(str, setting.layers)),
        "micro_batches": setting.micro_batches,
        "link": f"{setting.mbit_per_s:g} Mbit/s, {setting.rtt_ms:g} ms",
        "step_s": measured_s,
        "step": measured_s / expected_s,
        "bubble": statistics.mean(rank["wan_wait_s"] for rank in ranks) / measured_s,
        "expected_bubble": statistics.mean(waits_C) / expected_s,
        "waits": " ".join(
            f"{rank['wan_wait_s'] / wait_s:.2f}" for rank, wait_s in zip(ranks, waits_C, strict=True)
        ),
        "bare": statistics.mean(rank["step_s"] for rank in bare) / measured_s,
    }
    say(f"chain: {row}")
    return row


COLUMNS = {
    "layers": "{layers}",
    "micro-batches": "{micro_batches}",
    "links": "{link}",
    "step, s": "{step_s:.2f}",
    "**over the formula**": "**{step:.2f}**",
    "bubble": "{bubble:.3f}",
    "by the formula": "{expected_bubble:.3f}",
    "**waits over the formula**": "**{waits}**",
    "plain 1F1B": "{bare:.2f}",
}


def main() -> None:
    """Run the benchmark from the command line."""
    parser = fleet.command_line(
        "chain",
        __doc__,
        """  bubble          fraction of a step in which a cluster waits, on average
  waits ...       each cluster's measured wait time divided by the predicted one
  plain 1F1B      relative step time with `cross_cluster_pipeline.warmup_micro_batches: 0`""",
    )
    parser.add_argument("--steps", type=int, default=2, help="number of timed steps (default: 2)")
    options = parser.parse_args()
    rows = [measure(setting, options.steps) for setting in SETTINGS]
    fleet.answer("chain", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
