"""One class per kind of case: the inputs it takes, and the formulas that predict its values from them.

Fields carry their units in their names, as case files write them; decimal prefixes (``gbps`` is 10^9 bits per second,
``GBps`` is 10^9 bytes per second), one direction; ``delay_ms`` is one way, ``rtt_ms`` a round trip. Words are read
whatever their case.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from typing import Annotated, Any, Literal, TypeVar

from pydantic import BeforeValidator, Field, model_validator

from moe_fragment.planning.catalogue.models import Shape
from moe_fragment.planning.cost_model import all_reduce, network, overlap
from moe_fragment.planning.cost_model import throughput as pace
from moe_fragment.planning.cost_model import wire_bytes as wire
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.schema import Count, FieldError, NonNegative, Positive, Section

GBPS = 1e9 / 8
"""Bytes per second in a Gbit/s."""


Predictions = Mapping[str, Callable[[], float]]

T = TypeVar("T")


def _lower(value: Any) -> Any:
    return value.lower() if isinstance(value, str) else value


CaseInsensitive = Annotated[T, BeforeValidator(_lower)]
"""One of a few words: ``1F1B`` is ``1f1b``."""


class Inputs(Section, ABC):
    """What one kind of case takes."""

    @abstractmethod
    def predictions(self) -> Predictions:
        """Every value this kind can predict, by name; computed when asked for."""


class AllReduce(Inputs):
    """A vector summed over nodes with one link each."""

    backend: CaseInsensitive[all_reduce.Backend] = "nccl"
    nodes: Count
    bytes: Positive
    gbps: Positive
    delay_ms: NonNegative = 0.0

    def predictions(self) -> Predictions:
        return {
            "time_s": lambda: all_reduce.ring_time(
                self.backend, self.bytes, self.nodes, self.gbps * GBPS, self.delay_ms / 1e3
            ),
            "bytes_per_node": lambda: all_reduce.ring_bytes(self.bytes, self.nodes),
        }


class Send(Inputs):
    """One message from one node to another."""

    backend: CaseInsensitive[all_reduce.Backend] = "nccl"
    bytes: Positive
    gbps: Positive
    delay_ms: NonNegative = 0.0

    def predictions(self) -> Predictions:
        send = network.nccl_send_time if self.backend == "nccl" else network.gloo_send_time
        return {"time_s": lambda: send(self.bytes, self.gbps * GBPS, self.delay_ms / 1e3)}


class Tcp(Inputs):
    """Parallel TCP streams over one path."""

    rtt_ms: NonNegative
    streams: Count = 1
    nic_gbps: Positive | None = None
    """What the path carries at most; None for no limit but the windows."""

    def predictions(self) -> Predictions:
        card = math.inf if self.nic_gbps is None else self.nic_gbps * GBPS
        return {"gbps": lambda: network.stream_rate(self.rtt_ms / 1e3, self.streams, card) / GBPS}


class HierarchicalAllReduce(Inputs):
    """A vector summed over nodes of several accelerators."""

    backend: CaseInsensitive[all_reduce.Backend] = "nccl"
    bytes: Positive
    nodes: Count
    gpus_per_node: Count
    intra_GBps: Positive
    inter_GBps: Positive
    """Rate of each accelerator between nodes, as the one inside."""
    delay_ms: NonNegative = 0.0
    """One-way delay between nodes."""

    def predictions(self) -> Predictions:
        return {
            "time_s": lambda: all_reduce.hierarchical_time(
                self.bytes,
                self.nodes,
                self.gpus_per_node,
                self.intra_GBps * 1e9,
                self.inter_GBps * 1e9,
                backend=self.backend,
                one_way_s=self.delay_ms / 1e3,
            ),
            "wan_bytes_per_gpu": lambda: all_reduce.hierarchical_wan_bytes(
                self.bytes, self.nodes, self.gpus_per_node
            ),
        }


class DataParallelSync(Inputs):
    """Copies of a model brought together by one of three methods."""

    nodes: Count
    bytes: Positive
    gbps: Positive
    delay_ms: NonNegative = 0.0
    method: CaseInsensitive[all_reduce.SyncMethod]

    def predictions(self) -> Predictions:
        return {
            "time_s": lambda: all_reduce.sync_time(
                self.method, self.bytes, self.nodes, self.gbps * GBPS, self.delay_ms / 1e3
            )
        }


class Utilisation(Inputs):
    """The bandwidth at which a strategy keeps the accelerators as busy as asked, or how busy a bandwidth keeps them."""

    layers: Annotated[Count, Field(le=10_000)]
    params: Positive
    step_s: Positive
    sync_every: Count | None = None
    """Steps from one sync to the next; ``dp`` has one in every step."""
    strategy: CaseInsensitive[overlap.OverlapStrategy]
    bits: Positive
    fragment_layers: Count | None = None
    """Only the streaming strategies have fragments."""
    target_utilisation: Annotated[float, Field(gt=0, lt=1)] | None = None
    gbps: Positive | None = None

    @model_validator(mode="after")
    def _check(self) -> Utilisation:
        if self.strategy.startswith("streaming") and self.fragment_layers is None:
            raise FieldError("fragment_layers", f"required for strategy '{self.strategy}'")
        if self.strategy != "dp" and self.sync_every is None:
            raise FieldError("sync_every", f"required for strategy '{self.strategy}'")
        if (self.target_utilisation is None) == (self.gbps is None):
            raise FieldError("target_utilisation", "expected it or gbps, and not both")
        return self

    def predictions(self) -> Predictions:
        plan = overlap.OverlapCase(
            strategy=self.strategy,
            layers=self.layers,
            parameters=self.params,
            step_s=self.step_s,
            sync_every=self.sync_every or 1,
            bits=self.bits,
            fragment_layers=self.fragment_layers or self.layers,
        )
        target, gbps = self.target_utilisation, self.gbps
        if target is not None:
            return {"gbps": lambda: overlap.bandwidth_for(plan, target) / 1e9}
        assert gbps is not None
        return {"compute_utilisation": lambda: overlap.utilisation(plan, gbps * 1e9)}


class OuterUtilisation(Inputs):
    """Rounds of compute, each followed by an exchange."""

    compute_s: Positive
    comm_s: NonNegative

    def predictions(self) -> Predictions:
        return {"compute_utilisation": lambda: overlap.outer_utilisation(self.compute_s, self.comm_s)}


class ParameterCount(Inputs):
    """The size of a model."""

    config: Shape

    def predictions(self) -> Predictions:
        counted = count(self.config)
        return {
            name: partial(getattr, counted, name)
            for name in ("total", "active", "active_without_embedding", "trunk", "experts", "one_expert")
        }


class Wire(Inputs):
    """A parameter vector under an encoding."""

    params: Positive
    codec: str

    @model_validator(mode="after")
    def _check(self) -> Wire:
        try:
            wire.bits_per_parameter(self.codec)
        except ValueError as error:
            raise FieldError("codec", str(error)) from None
        return self

    def predictions(self) -> Predictions:
        return {
            "bits_per_parameter": lambda: wire.bits_per_parameter(self.codec),
            "ratio": lambda: wire.ratio_to_fp32(self.codec),
            "bytes": lambda: wire.wire_bytes(self.params, self.codec),
        }


class Goodput(Inputs):
    """A fleet whose chips fail, split into clusters that fail apart."""

    chips: Positive
    mtbi_years: Positive
    clusters: Count
    lost_s: NonNegative = pace.LOST_S

    def predictions(self) -> Predictions:
        return {
            "goodput": lambda: pace.goodput(
                self.chips, self.mtbi_years * pace.YEAR_S, self.clusters, self.lost_s
            )
        }


class Bubble(Inputs):
    """A pipeline of equal stages."""

    stages: Count
    microbatches: Count
    schedule: CaseInsensitive[Literal["1f1b", "gpipe", "interleaved"]] = "1f1b"
    chunks: Count | None = None
    """Model pieces per stage; ``interleaved`` has several, the others one."""

    @model_validator(mode="after")
    def _check(self) -> Bubble:
        if self.schedule == "interleaved" and self.chunks is None:
            raise FieldError("chunks", "required for schedule 'interleaved': model pieces per stage")
        if self.schedule != "interleaved" and self.chunks not in (None, 1):
            raise FieldError("chunks", f"expected 1 for schedule '{self.schedule}', got {self.chunks}")
        return self

    def predictions(self) -> Predictions:
        return {"fraction": lambda: pace.bubble_fraction(self.stages, self.microbatches, self.chunks or 1)}
