"""One row of a plan: a candidate, where it runs, what it is predicted to do and to cost."""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import (
    elastic_goodput,
    needs_all_clusters,
    restart_goodput,
    should_stop_all,
)
from moe_fragment.planning.cost_model.dispatch_traffic import with_byte_budget
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import cluster_partition, has_frozen_stage
from moe_fragment.planning.search.layouts import padded_batches
from moe_fragment.planning.search.loss_penalty import Penalty, penalty
from moe_fragment.planning.search.variants import unsupported_dtypes
from moe_fragment.planning.simulator import Prediction
from moe_fragment.settings.strategies import ALL_REDUCE, STRATEGIES

SYNCHRONOUS = "synchronous"
"""What plans call an all-reduce in every step, which the others are compared with."""
MODES = {
    "tokens": "token dispatch",
    "weights": "weight fetching",
    "local": "local routing",
}


@dataclass(frozen=True, kw_only=True)
class PlanRow:
    """A candidate on the clusters it uses, with what it is predicted to do."""

    job: Job
    fleet: Fleet
    """The fleet of the clusters that are used."""
    candidate: Candidate
    prediction: Prediction
    penalty: Penalty
    goodput: float
    """Share of its pace that the fleet keeps though clusters are lost, with as many `min_clusters`."""
    goodput_apart: float
    """The same where the others go on, as if every strategy could do without a cluster."""
    goodput_stopped: float
    """The same where a cluster lost stops all of them."""

    @property
    def clusters(self) -> tuple[str, ...]:
        """Names of the clusters that are used."""
        return tuple(site.name for site in self.fleet.sites)

    @property
    def min_clusters(self) -> int:
        """How many should go on when others are lost: all, where it costs much less to stop until they are back.

        A pipeline waits for a lost cluster by itself.
        """
        stop = not needs_all_clusters(self.candidate) and should_stop_all(
            self.goodput_stopped, self.goodput_apart
        )
        return len(self.clusters) if stop else 1

    @property
    def method(self) -> str:
        """The strategy in words, without its settings."""
        if len(self.clusters) == 1:
            return "one cluster"
        strategy = self.candidate.strategy
        if strategy == "pipeline":
            return "pipeline across clusters"
        return SYNCHRONOUS if strategy == ALL_REDUCE else STRATEGIES[strategy].label

    @property
    def name(self) -> str:
        """The strategy in a few words, unique among the rows of a plan together with placement and clusters."""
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
        """Which experts are where, and what crosses for them."""
        c = self.candidate
        if len(self.clusters) == 1:
            return "all here"
        if c.strategy == "pipeline":
            held = (cluster_partition(self.job.model, c, at)[1] for at in range(len(self.clusters)))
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
        """How each cluster runs its part."""
        c = self.candidate
        words = [f"ZeRO-{c.zero}"]
        if c.stages > 1:
            words.append(f"{c.stages} stages")
        if c.micro_batches > 1:
            words.append(f"{c.micro_batches} micro-batches")
        if c.cover:
            words.append(f"cover {c.cover}")
        if c.interleave > 1:
            words.append(f"{c.interleave} parts in turns")
        if c.local_parallel:
            words.append("experts spread")
        if c.recomputes(self.job):
            words.append("recomputed")
        if c.offload:
            words.append("offloaded")
        return ", ".join(words)

    @property
    def tokens_per_step(self) -> int:
        """Tokens of all clusters."""
        return self.candidate.sequences * self.job.sequence_length

    @property
    def tokens_per_s(self) -> float:
        """Tokens per second over the whole time, interruptions included."""
        return self.goodput * self.tokens_per_step / self.prediction.step_s

    @property
    def useful_tokens_per_s(self) -> float:
        """Tokens per second divided by what the loss penalty costs in tokens: what a plan is ranked by."""
        return self.tokens_per_s / self.penalty.tokens_factor

    @property
    def usd_per_hour(self) -> float | None:
        """Rent and traffic, None if the rent of any cluster is unknown."""
        rent = 0.0
        for site in self.fleet.sites:
            if site.usd_per_hour is None:
                return None
            rent += site.ranks * site.usd_per_hour
        steps = 3600 * self.goodput / self.prediction.step_s
        return rent + steps * sum(
            self.fleet.paths[pair].usd_per_gb * sent / 1e9 for pair, sent in self.prediction.wan_bytes.items()
        )

    @property
    def usd_per_billion_tokens(self) -> float | None:
        """Price of 10^9 tokens at this speed, interruptions included."""
        price = self.usd_per_hour
        return None if price is None else price / 3600 / self.tokens_per_s * 1e9

    @property
    def usd_per_billion_useful_tokens(self) -> float | None:
        """Price of 10^9 useful tokens, which is higher by the loss penalty."""
        price = self.usd_per_billion_tokens
        return None if price is None else price * self.penalty.tokens_factor

    @property
    def excess(self) -> float:
        """How many times the job's budget or deadline it takes; 1 within both."""
        return self.job.excess(self.useful_tokens_per_s, self.usd_per_hour)

    @property
    def full_batch(self) -> int:
        """The largest batch whose ranks compute no longer than with this one."""
        if self.candidate.strategy == "pipeline":
            return self.candidate.sequences
        return sum(padded_batches(self.fleet, self.candidate))

    @property
    def too_full(self) -> list[str]:
        """Clusters whose memory is too small."""
        return self.prediction.fits(self.fleet)

    @property
    def obstacles(self) -> tuple[str, ...]:
        """Accelerators, number formats and layouts that `launch` does not train with."""
        unused = dict.fromkeys(site.accelerator for site in self.fleet.sites if not site.is_launched)
        frozen = ("a fully frozen stage",) if has_frozen_stage(self.job.model, self.candidate) else ()
        return *unused, *unsupported_dtypes(self.job), *frozen

    def better(self, objective: str) -> tuple[float, ...]:
        """Sort key: what fits first, then what keeps the limits or comes nearest, then fastest or cheapest per useful
        token; ties go to the faster, then to fewer bytes."""
        sent = sum(self.prediction.wan_bytes.values())
        pace = self.useful_tokens_per_s
        able = float(bool(self.too_full)), self.excess
        if objective == "cheapest":
            price = self.usd_per_hour
            return *able, float("inf") if price is None else price / pace, -pace, sent
        return *able, -pace, sent


def make_row(job: Job, fleet: Fleet, candidate: Candidate, prediction: Prediction) -> PlanRow:
    """Make a row of a candidate and its prediction."""
    stopped = restart_goodput(fleet, prediction.step_s, job.checkpoint_every)
    alone = len(fleet.sites) == 1
    apart = stopped if alone else elastic_goodput(fleet, candidate, prediction.step_s, job)
    return PlanRow(
        job=job,
        fleet=fleet,
        candidate=candidate,
        prediction=prediction,
        penalty=penalty(with_byte_budget(job, fleet, prediction.step_s), candidate),
        goodput=stopped if needs_all_clusters(candidate) or should_stop_all(stopped, apart) else apart,
        goodput_apart=apart,
        goodput_stopped=stopped,
    )


Planned = PlanRow  # Released name.
