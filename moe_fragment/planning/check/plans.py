"""The kinds of case that ask the whole planner, search and simulator included."""

from __future__ import annotations

import functools
from dataclasses import replace
from typing import Any, Literal

from pydantic import Field

from moe_fragment.planning.catalogue.models import Shape
from moe_fragment.planning.check.kinds import CaseInsensitive, Inputs, Predictions
from moe_fragment.planning.job import Job
from moe_fragment.planning.planner import Plan, plan
from moe_fragment.planning.search.layouts import padded_batches
from moe_fragment.planning.simulator import predict
from moe_fragment.planning.sites import fleet_of
from moe_fragment.schema import ConfigError, Count, FieldError, Positive
from moe_fragment.topology import Topology


class _JobInputs(Inputs):
    """A job, as `plan --model` takes it."""

    model: Shape
    seq: Count
    """Tokens per sequence."""
    batch: Count
    """Sequences per step, over all accelerators."""
    dtype: CaseInsensitive[Literal["bf16", "fp16", "fp8"]] = "bf16"
    tokens: Positive | None = None

    def _plan(self, form: dict[str, Any], field: str, only: tuple[str, ...] = ()) -> Plan:
        """The plan on a topology or some of its clusters; what is wrong with the topology is blamed on ``field``."""
        if self.tokens is not None and self.tokens < self.seq * self.batch:
            raise FieldError("tokens", f"expected at least one step of {self.seq * self.batch} tokens")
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
            fleet, _ = fleet_of(topology.only(only or topology.names), dtype=job.dtype, streams=None)
        except ConfigError as error:
            raise FieldError(field, str(error)) from None
        return plan(job, fleet)


class Rate(_JobInputs):
    """Training on one cluster: how fast the best plan is."""

    gpu: str
    """The accelerator, as the catalogue or people call it."""
    gpus: Count
    gpus_per_node: Count = 8
    """That are joined as those of a machine are: of a rack of GB200 up to 72."""
    gbps: Positive = 400.0
    """Each accelerator to other machines, over a network that is made for collectives."""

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
    """A job on a topology: what the best plan takes, and whether the plan agrees with itself."""

    topology: dict[str, Any]
    """As a topology's file has it."""
    clusters: list[str] = Field(default_factory=list)
    """A choice of them, for ``listed_over_alone``."""

    def predictions(self) -> Predictions:
        found = functools.cache(lambda: self._plan(self.topology, "topology"))

        def full_over_asked() -> float:
            """Seconds of a step of the batch that is said to be free, over those of the batch that was asked for."""
            best = found().best
            full = replace(best.candidate, batches=padded_batches(best.fleet, best.candidate))
            job = best.job.model_copy(update={"batch": full.sequences})
            return predict(job, best.fleet, full).step_s / best.prediction.step_s

        def listed_over_alone() -> float:
            """Time of `clusters` in the table of choices over that when only they are asked about."""
            listed = next((row for row in found().choices if row.clusters == tuple(self.clusters)), None)
            if listed is None:
                known = "; ".join(", ".join(row.clusters) for row in found().choices)
                raise FieldError("clusters", f"expected a choice that the plan lists ({known})")
            alone = self._plan(self.topology, "topology", listed.clusters).choices
            own = next(row for row in alone if row.clusters == listed.clusters)
            return own.useful_tokens_per_s / listed.useful_tokens_per_s

        return {
            "step_s": lambda: found().best.prediction.step_s,
            "useful_tokens_per_s": lambda: found().best.useful_tokens_per_s,
            "full_batch": lambda: found().best.full_batch,
            "full_over_asked": full_over_asked,
            "listed_over_alone": listed_over_alone,
        }
