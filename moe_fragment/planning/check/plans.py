"""End-to-end tests of the planner for `plan --check`.

Each test runs the plan search and the simulator, so that their predictions can be compared with expected values.
"""

from __future__ import annotations

import functools
from dataclasses import replace
from typing import Any, Literal

from pydantic import Field

from moe_fragment.planning.catalogue.models import Shape
from moe_fragment.planning.check.kinds import CaseInsensitive, Inputs, Predictions
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.layouts import padded_batches
from moe_fragment.planning.search.planner import Plan, plan
from moe_fragment.planning.simulator import predict
from moe_fragment.planning.sites import fleet_of
from moe_fragment.schema import ConfigError, Count, FieldError, Positive
from moe_fragment.topology import Topology


class _JobInputs(Inputs):
    """The description of a training job, shared by the planner tests that `plan --check` runs."""

    model: Shape
    seq: Count
    batch: Count
    dtype: CaseInsensitive[Literal["bf16", "fp16", "fp8"]] = "bf16"
    tokens: Positive | None = None
    tuned: bool = False
    """Whether to predict a well-tuned framework such as Megatron instead of this package."""

    def _plan(self, form: dict[str, Any], field: str, only: tuple[str, ...] = ()) -> Plan:
        """Run the planner for this training job.

        Args:
            form: the contents of a topology file.
            field: the name of the input to report in a `FieldError` if the topology is invalid.
            only: the names of the clusters to plan for. Empty means all clusters.
        """
        if self.tokens is not None and self.tokens < self.seq * self.batch:
            raise FieldError(
                "tokens",
                f"expected at least {self.seq * self.batch}, the number of tokens in one training step, "
                f"got {self.tokens:.15g}",
            )
        job = Job(
            model=self.model,
            sequence_length=self.seq,
            batch=self.batch,
            tokens=self.tokens,
            dtype="bf16" if self.dtype == "fp8" else self.dtype,
            fp8=self.dtype == "fp8",
            activation_checkpointing=False,
        )
        try:
            topology = Topology.from_dict(form, where="")
            fleet, _ = fleet_of(
                topology.only(only or topology.names), dtype=job.dtype, streams=None, tuned=self.tuned
            )
        except ConfigError as error:
            raise FieldError(field, str(error)) from None
        return plan(job, fleet)


class Rate(_JobInputs):
    """Inputs for a test of the planner's throughput prediction on a single cluster.

    `plan --check` finds the best plan for this job and hardware, and compares its speed with expected values.
    """

    tuned: bool = True
    gpu: str
    gpus: Count
    gpus_per_node: Count = 8
    """GPUs per NVLink domain: up to 72 in a GB200 rack."""
    gbps: Positive = 400.0
    """Inter-node bandwidth per accelerator, on a network optimized for collectives."""

    def predictions(self) -> Predictions:
        cluster = {
            "name": "one",
            "processes": self.gpus,
            "accelerator": self.gpu,
            "ranks_per_node": min(self.gpus, self.gpus_per_node),
            "bandwidth": f"{self.gbps} Gbit/s",
            "network": "distance_aware",
        }
        best = functools.cache(lambda: self._plan({"clusters": [cluster]}, "gpu").best)
        return {
            "tokens_per_s_per_gpu": lambda: best().tokens_per_s / self.gpus,
            "step_s": lambda: best().prediction.step_s,
        }


class WholePlan(_JobInputs):
    """Inputs for an end-to-end test of the planner.

    `plan --check` searches for the best plan for this job and topology. It then compares predictions, such as the step
    time, with expected values.
    """

    topology: dict[str, Any]
    """The contents of a topology file."""
    clusters: list[str] = Field(default_factory=list)
    """Names of the clusters that the `listed_over_alone` check plans separately and as part of the full fleet."""

    def predictions(self) -> Predictions:
        result = functools.cache(lambda: self._plan(self.topology, "topology"))

        def full_over_asked() -> float:
            """Return the best plan's step time with a padded batch, divided by its step time with the requested batch.

            Padding rounds each cluster's batch size up so that all micro-batches are full.
            """
            best = result().best
            if best.candidate.mode.splits_layers:  # Plans never suggest padding its batch.
                return 1.0
            full = replace(best.candidate, batches=padded_batches(best.fleet, best.candidate))
            job = best.job.model_copy(update={"batch": full.sequences})
            return predict(job, best.fleet, full).step_s / best.prediction.step_s

        def listed_over_alone() -> float:
            """Compare two plans for training on only the clusters in `self.clusters`.

            Plan A comes from planning the whole fleet, which also tries subsets of clusters. Plan B comes from giving
            the planner only these clusters. Return A's training time divided by B's. A value above 1 means that
            planning the whole fleet missed a better plan.
            """
            listed = next((row for row in result().choices if row.clusters == tuple(self.clusters)), None)
            if listed is None:
                known = ", ".join(str(list(row.clusters)) for row in result().choices)
                raise FieldError(
                    "clusters",
                    f"the planner did not simulate the combination {list(self.clusters)}; choose one of: {known}",
                )
            alone = self._plan(self.topology, "topology", listed.clusters).choices
            standalone = next(row for row in alone if row.clusters == listed.clusters)
            return standalone.useful_tokens_per_s / listed.useful_tokens_per_s

        return {
            "step_s": lambda: result().best.prediction.step_s,
            "useful_tokens_per_s": lambda: result().best.useful_tokens_per_s,
            "full_batch": lambda: result().best.full_batch,
            "full_over_asked": full_over_asked,
            "listed_over_alone": listed_over_alone,
        }
