"""Defines `PlanRow`, which holds a training configuration with its predicted performance and cost."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import policy_goodputs, should_stop_all
from moe_fragment.planning.cost_model.bucket import request_usd_per_step
from moe_fragment.planning.cost_model.checkpoint_traffic import Transfer, transfers, transfers_per_step
from moe_fragment.planning.cost_model.checkpoints import (
    checkpoint_usd_per_step,
    interval_s,
    interval_steps,
    pause_s,
)
from moe_fragment.planning.cost_model.cluster_loss import ClusterLoss, cluster_loss
from moe_fragment.planning.cost_model.dispatch_traffic import with_byte_budget
from moe_fragment.planning.cost_model.frozen_replicas import refresh_falls_behind
from moe_fragment.planning.cost_model.layout import cluster_partition, has_frozen_stage
from moe_fragment.planning.cost_model.stack import best_case_fleet
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.layouts import padded_batches
from moe_fragment.planning.search.loss_penalty import Penalty, penalty
from moe_fragment.planning.search.variants import unsupported_dtypes
from moe_fragment.planning.simulator import Prediction, predict
from moe_fragment.settings.activation_checkpointing import describe_level

SYNCHRONOUS = "synchronous"
"""Display name of the baseline strategy, which all-reduces gradients in every step."""
MODES = {
    "tokens": "token dispatch",
    "weights": "weight fetching",
    "replicas": "frozen replicas",
    "local": "local routing",
}


@dataclass(frozen=True, kw_only=True)
class PlanRow:
    """A training configuration with its predicted speed, loss penalty and cost."""

    job: Job
    fleet: Fleet
    """The subset of the fleet that this plan uses."""
    candidate: Candidate
    prediction: Prediction
    penalty: Penalty
    goodput: float
    """Fraction of the throughput that remains after checkpoints and failures, with the recommended `min_clusters`."""
    goodput_apart: float
    """Goodput if the surviving clusters continue after a failure. Hypothetical for a cross-cluster pipeline."""
    goodput_stopped: float
    """Goodput if any failure stops all clusters."""

    @property
    def clusters(self) -> tuple[str, ...]:
        """Names of the clusters that are used."""
        return tuple(site.name for site in self.fleet.sites)

    @cached_property
    def best_case(self) -> PlanRow:
        """This plan at the fast end of its predicted speed range. All other attributes describe the slow end.

        If the speed of every cluster is measured or given, the result is this object itself.
        """
        fleet = best_case_fleet(self.fleet)
        if fleet.sites == self.fleet.sites:
            return self
        faster = make_row(self.job, fleet, self.candidate, predict(self.job, fleet, self.candidate))
        # Shorter steps can hurt, for example if replica updates no longer keep up.
        is_better = (
            faster.tokens_per_s > self.tokens_per_s and faster.useful_tokens_per_s > self.useful_tokens_per_s
        )
        return faster if is_better else self

    @property
    def pause_s(self) -> float:
        """The seconds for which one checkpoint pauses training."""
        return pause_s(self.job, self.fleet, self.candidate, self.prediction.step_s)

    @property
    def checkpoint_interval_s(self) -> float | None:
        """The assumed training time between checkpoints, or None if the job saves only by step count."""
        return interval_s(self.job, self.fleet, self.candidate, self.prediction.step_s)

    def with_job(self, **fields: Any) -> PlanRow:
        """Return this plan with other fields of its job. They must leave the step's prediction valid."""
        return make_row(self.job.model_copy(update=fields), self.fleet, self.candidate, self.prediction)

    @property
    def checkpoint_transfers(self) -> dict[Transfer, float]:
        """Maps each upload or expert backup that takes money or a link's time to how often it is made per hour."""
        step_s = self.prediction.step_s
        steps = interval_steps(self.job, self.fleet, self.candidate, step_s)
        return {
            transfer: 3600 * self.goodput / step_s * transfers_per_step(self.job, transfer, steps, step_s)
            for transfer in transfers(self.job, self.fleet, self.candidate)
        }

    @property
    def checkpoints_per_hour(self) -> float:
        """How often the most frequent of `checkpoint_transfers` is made."""
        return max(self.checkpoint_transfers.values(), default=0.0)

    @property
    def checkpoint_usd_per_hour(self) -> float:
        """The part of `traffic_usd_per_hour` that checkpoint uploads and expert backups cause."""
        step_s = self.prediction.step_s
        return (
            3600
            * self.goodput
            / step_s
            * checkpoint_usd_per_step(self.job, self.fleet, self.candidate, step_s)
        )

    @property
    def min_clusters(self) -> int:
        """The recommended `fabric.min_clusters`: how many clusters must be alive for training to continue.

        The value is normally 1. It is the total number of clusters if stopping the whole fleet after a failure is
        predicted to be clearly more efficient than continuing.

        The setting has no effect on a pipeline across clusters, which always needs every cluster. The value is then 1.
        """
        stop = not self.candidate.mode.splits_layers and should_stop_all(
            self.goodput_stopped, self.goodput_apart
        )
        return len(self.clusters) if stop else 1

    @property
    def cluster_losses(self) -> dict[str, ClusterLoss]:
        """Maps each cluster's name to what the other clusters would do if it failed, such as continue or wait.

        The prediction assumes that the run uses the recommended `fabric.min_clusters` setting.
        """
        job = self.job.model_copy(update={"min_clusters": max(self.min_clusters, self.job.min_clusters)})
        if self.candidate.mode.splits_layers:  # A pipeline's recipe is written without `min_clusters`.
            job = job.model_copy(update={"min_clusters": 1})
        return {
            name: cluster_loss(job, self.fleet, self.candidate, index, self.prediction.memory)
            for index, name in enumerate(self.clusters)
        }

    @property
    def masks_pretrained(self) -> bool:
        """Whether the plan ever limits a pretrained model's router to the experts on the local cluster.

        This harms a model that was trained to choose among all experts. Training longer is not known to undo the harm.
        """
        return self.candidate.masks_pretrained(self.job)

    @property
    def method(self) -> str:
        """The display name of the strategy, without its settings."""
        if len(self.clusters) == 1:
            return "one cluster"
        mode = self.candidate.mode
        if mode.splits_layers:
            return "pipeline across clusters"
        return SYNCHRONOUS if mode.all_reduces_gradients else mode.sync.label

    @property
    def name(self) -> str:
        """The strategy with its settings, such as `DiLoCo H=30 int8`."""
        c = self.candidate
        words = [self.method]
        if c.every > 1:
            words.append(f"H={c.every}")
        if c.fragments > 1:
            words.append(f"P={c.fragments} tau={c.overlap}")
        if c.codec != "fp32":
            words.append(c.codec.partition(",")[0])
        return " ".join(words)

    @property
    def placement(self) -> str:
        """A short label that shows how the model is divided among the clusters.

        The label normally describes where the experts are, such as `all replicated`. For a pipeline across clusters, it
        gives the number of layers on each cluster, such as `layers 8+4`.
        """
        c = self.candidate
        if len(self.clusters) == 1:
            return "all experts local"
        if c.mode.splits_layers:
            held = (cluster_partition(self.job.model, c, index)[1] for index in range(len(self.clusters)))
            return "layers " + "+".join(map(str, held))
        if not any(c.pinned):
            return "all replicated"
        words = "pinned " + "+".join(map(str, c.pinned))
        if c.replicated:
            words += f", {c.replicated} replicated"
        words += f", {MODES[c.exchange]}"
        return words + (f" every {c.exchange_every} steps" if c.exchange_every > 1 else "")

    @property
    def inside(self) -> str:
        """A description of the parallelism inside each cluster, such as `ZeRO-1, 2 stages`."""
        c = self.candidate
        words = [f"ZeRO-{c.zero}"]
        if c.stages > 1:
            words.append(f"{c.stages} stages")
        if c.micro_batches > 1:
            words.append(f"{c.micro_batches} micro-batches")
        if c.warmup_micro_batches:
            words.append(f"{c.warmup_micro_batches} warm-up per link")
        if c.interleave > 1:
            words.append(f"{c.interleave}-way interleaving")
        if c.overlaps_passes:
            words.append("overlapped passes")
        if c.expert_parallel:
            words.append("expert parallel")
        if self.job.expert_format is not None:
            words.append(f"{self.job.expert_format.name} experts")
        if level := c.checkpointing_level(self.job):
            words.append(describe_level(level))
        if c.offload:
            words.append("optimizer offload")
        return ", ".join(words)

    @property
    def tokens_per_step(self) -> int:
        """The global batch size in tokens."""
        return self.candidate.sequences * self.job.tokens_per_sequence

    @property
    def tokens_per_s(self) -> float:
        """The mean throughput, including checkpoint pauses and downtime from interruptions."""
        return self.goodput * self.tokens_per_step / self.prediction.step_s

    @property
    def duration_s(self) -> float:
        """The time that the job's steps take, which is infinite if their number is unknown."""
        return self.job.steps * self.tokens_per_step / self.tokens_per_s

    @property
    def useful_tokens_per_s(self) -> float:
        """The throughput adjusted for model quality. Plans are ranked by this value.

        A plan may need extra tokens to reach the loss of synchronous training. Those tokens are not counted.
        """
        return self.tokens_per_s / self.penalty.tokens_factor

    @property
    def rent_usd_per_hour(self) -> float | None:
        """The hourly price of the accelerators, or None if any cluster's price is unknown."""
        rent = 0.0
        for site in self.fleet.sites:
            if site.usd_per_hour is None:
                return None
            rent += site.ranks * site.usd_per_hour
        return rent

    @property
    def traffic_usd_per_hour(self) -> float:
        """The hourly cost of all egress and of a bucket's requests. Links without a price are free."""
        step_s = self.prediction.step_s
        sent = self.prediction.wan_bytes
        egress_usd = sum(self.fleet.paths[pair].usd_per_gb * size / 1e9 for pair, size in sent.items())
        requests_usd = request_usd_per_step(self.fleet, self.candidate, step_s, sum(sent.values()))
        return 3600 * self.goodput / step_s * (egress_usd + requests_usd) + self.checkpoint_usd_per_hour

    @property
    def usd_per_hour(self) -> float | None:
        """The hourly cost of accelerators and egress traffic, or None if any cluster's price is unknown."""
        rent = self.rent_usd_per_hour
        return None if rent is None else rent + self.traffic_usd_per_hour

    @property
    def usd_per_billion_tokens(self) -> float | None:
        """The cost in USD of training on 10^9 tokens, or None if a cluster's price is unknown.

        The cost includes the time lost to interruptions.
        """
        price = self.usd_per_hour
        return None if price is None else price / 3600 / self.tokens_per_s * 1e9

    @property
    def usd_per_billion_useful_tokens(self) -> float | None:
        """The price of making as much progress as synchronous training makes with 10^9 tokens.

        It includes any extra tokens that this plan needs to reach the same loss.
        """
        price = self.usd_per_billion_tokens
        return None if price is None else price * self.penalty.tokens_factor

    @property
    def excess(self) -> float:
        """The factor by which this plan overshoots the job's budget or deadline; 1 if it meets both."""
        return self.job.excess(self.useful_tokens_per_s, self.usd_per_hour)

    @property
    def full_batch(self) -> int:
        """The largest global batch size, in sequences, that takes no more compute time than the planned size.

        A partly filled micro-batch is assumed to take as long as a full one, so filling it up is free.
        """
        if self.candidate.mode.splits_layers:
            return self.candidate.sequences
        return sum(padded_batches(self.fleet, self.candidate))

    @property
    def too_full(self) -> list[str]:
        """Names of the clusters that would run out of memory."""
        return self.prediction.out_of_memory(self.fleet)

    @property
    def obstacles(self) -> tuple[str, ...]:
        """The reasons why `moe-fragment launch` cannot run this plan, as short labels.

        Possible reasons are an unsupported accelerator, an unsupported dtype and a fully frozen pipeline stage.
        """
        unused = dict.fromkeys(site.accelerator for site in self.fleet.sites if not site.is_launched)
        frozen = ("a fully frozen stage",) if has_frozen_stage(self.job.model, self.candidate) else ()
        return *unused, *unsupported_dtypes(self.job), *frozen

    def better(self, objective: str) -> tuple[float, ...]:
        """Return a sort key that puts better plans first.

        Plans are compared by these criteria, in order:

        1. The plan fits in memory.
        2. It never limits a pretrained model to local experts, which would harm the model.
        3. It meets the budget and deadline, or misses them by less.
        4. It costs less, if `objective` is "cheapest".
        5. It is faster.
        6. It sends fewer bytes between clusters.
        """
        sent = sum(self.prediction.wan_bytes.values())
        speed = self.useful_tokens_per_s
        if objective == "cheapest":
            price = self.usd_per_hour
            return *self.feasibility, float("inf") if price is None else price / speed, -speed, sent
        return *self.feasibility, -speed, sent

    @property
    def feasibility(self) -> tuple[float, float, float]:
        """The first three criteria of `better`."""
        return float(bool(self.too_full)), float(self.masks_pretrained), self.excess


def make_row(job: Job, fleet: Fleet, candidate: Candidate, prediction: Prediction) -> PlanRow:
    """Build the planner's result for the training configuration `candidate`.

    `prediction` supplies the simulated speed and memory use. This function adds two estimates: the loss increase over
    synchronous training, and the fraction of throughput that remains after failures.
    """
    restart, elastic = policy_goodputs(job, fleet, candidate, prediction.step_s, prediction.memory)
    stale = refresh_falls_behind(job, fleet, candidate, prediction.step_s)
    return PlanRow(
        job=job,
        fleet=fleet,
        candidate=candidate,
        prediction=prediction,
        penalty=penalty(with_byte_budget(job, fleet, prediction.step_s), candidate, stale_replicas=stale),
        goodput=restart if candidate.mode.splits_layers or should_stop_all(restart, elastic) else elastic,
        goodput_apart=elastic,
        goodput_stopped=restart,
    )


Planned = PlanRow  # Released name.
