"""The kinds of prediction that `moe-fragment plan --check` can test.

That command reads test cases from a file and compares the planner's predictions with their expected values. Each class
here defines the inputs and formulas for one kind of test case.

Field names carry their units. `gbps` is 10^9 bit/s and `GBps` is 10^9 bytes/s, in one direction. `delay_ms` is one-way
latency and `rtt_ms` is round-trip time.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from typing import Annotated, Any, Literal, TypeVar

from pydantic import BeforeValidator, Field, model_validator

from moe_fragment.planning.catalogue.models import Shape
from moe_fragment.planning.cost_model import all_reduce, network, overlap, throughput, wire_bytes
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.schema import Count, FieldError, NonNegative, Positive, Section

GBPS = 1e9 / 8
"""Bytes per second in a Gbit/s."""


Predictions = Mapping[str, Callable[[], float]]

T = TypeVar("T")


def _lower(value: Any) -> Any:
    return value.lower() if isinstance(value, str) else value


CaseInsensitive = Annotated[T, BeforeValidator(_lower)]
"""A string literal that is lowercased before validation, so `1F1B` matches `1f1b`."""


class Inputs(Section, ABC):
    """Base class for the inputs of one planner prediction.

    `plan --check` tests such predictions against a file of test cases. A test case's `kind` field selects the subclass.
    """

    @abstractmethod
    def predictions(self) -> Predictions:
        """Return the quantities that the planner can predict from these inputs.

        Each key is a quantity's name, such as `time_s`. Each value is a function that computes the prediction.
        """


class _Transfer(Inputs):
    """Inputs that describe a payload and the link that carries it."""

    bytes: Positive
    gbps: Positive
    delay_ms: NonNegative = 0.0

    @property
    def link(self) -> tuple[float, float]:
        """The bandwidth in bytes/s and the one-way latency in seconds."""
        return self.gbps * GBPS, self.delay_ms / 1e3


class AllReduce(_Transfer):
    """Inputs for predicting the time and traffic of a ring all-reduce.

    Each node is assumed to have one network link. `plan --check` compares the prediction with an expected value.
    """

    backend: CaseInsensitive[all_reduce.Backend] = "nccl"
    nodes: Count

    def predictions(self) -> Predictions:
        return {
            "time_s": lambda: all_reduce.ring_time(self.backend, self.bytes, self.nodes, *self.link),
            "bytes_per_node": lambda: all_reduce.ring_bytes(self.bytes, self.nodes),
        }


class Send(_Transfer):
    """Inputs for predicting the time to send one message between two nodes.

    `plan --check` compares the prediction with an expected value.
    """

    backend: CaseInsensitive[all_reduce.Backend] = "nccl"

    def predictions(self) -> Predictions:
        send = network.nccl_send_time if self.backend == "nccl" else network.gloo_send_time
        return {"time_s": lambda: send(self.bytes, *self.link)}


class Tcp(Inputs):
    """Inputs for predicting the throughput of parallel TCP streams between two hosts.

    `plan --check` compares the prediction with an expected value.
    """

    rtt_ms: NonNegative
    streams: Count = 1
    nic_gbps: Positive | None = None
    """Bandwidth of the network interface. If None, only the TCP windows limit throughput."""

    def predictions(self) -> Predictions:
        card = math.inf if self.nic_gbps is None else self.nic_gbps * GBPS
        return {"gbps": lambda: network.stream_rate(self.rtt_ms / 1e3, self.streams, card) / GBPS}


class HierarchicalAllReduce(Inputs):
    """Inputs for predicting the time and traffic of an all-reduce across multi-GPU nodes.

    `plan --check` compares the prediction with an expected value.
    """

    backend: CaseInsensitive[all_reduce.Backend] = "nccl"
    bytes: Positive
    nodes: Count
    gpus_per_node: Count
    intra_GBps: Positive
    inter_GBps: Positive
    """Inter-node bandwidth per accelerator."""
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


class DataParallelSync(_Transfer):
    """Inputs for predicting the duration of one data-parallel synchronization.

    `method` selects all-reduce, a central parameter server or a sharded parameter server.
    """

    nodes: Count
    method: CaseInsensitive[all_reduce.SyncMethod]

    def predictions(self) -> Predictions:
        return {"time_s": lambda: all_reduce.sync_time(self.method, self.bytes, self.nodes, *self.link)}


class Utilisation(Inputs):
    """Inputs for predicting compute utilisation, the fraction of time spent computing.

    Set `gbps` to predict the utilisation at that bandwidth. Set `target_utilisation` instead to predict the bandwidth
    needed. `plan --check` compares the prediction with an expected value.
    """

    layers: Annotated[Count, Field(le=10_000)]
    params: Positive
    step_s: Positive
    sync_every: Count | None = None
    """Sync interval in steps. Not needed for `dp`, which syncs every step."""
    strategy: CaseInsensitive[overlap.OverlapStrategy]
    bits: Positive
    fragment_layers: Count | None = None
    """Layers per fragment, for the streaming strategies."""
    target_utilisation: Annotated[float, Field(gt=0, lt=1)] | None = None
    gbps: Positive | None = None

    @model_validator(mode="after")
    def _check(self) -> Utilisation:
        if self.strategy.startswith("streaming") and self.fragment_layers is None:
            raise FieldError("fragment_layers", f"required for strategy '{self.strategy}'")
        if self.strategy != "dp" and self.sync_every is None:
            raise FieldError("sync_every", f"required for strategy '{self.strategy}'")
        if (self.target_utilisation is None) == (self.gbps is None):
            raise FieldError(
                "target_utilisation",
                "set exactly one of target_utilisation (to predict the bandwidth needed) and gbps (to predict the "
                "utilisation)",
            )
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
    """Inputs for predicting the fraction of time spent computing.

    Computation and communication are assumed to alternate without overlap. `plan --check` compares the prediction with
    an expected value.
    """

    compute_s: Positive
    comm_s: NonNegative

    def predictions(self) -> Predictions:
        return {"compute_utilisation": lambda: overlap.outer_utilisation(self.compute_s, self.comm_s)}


class ParameterCount(Inputs):
    """Inputs for predicting a model's parameter counts.

    The counts include the total, the parameters active per token, the trunk and the experts. `plan --check` compares
    them with expected values.
    """

    config: Shape

    def predictions(self) -> Predictions:
        counted = count(self.config)
        return {
            name: partial(getattr, counted, name)
            for name in ("total", "active", "active_without_embedding", "trunk", "experts", "one_expert")
        }


class Wire(Inputs):
    """Inputs for predicting the size of a parameter vector after a codec compresses it.

    `plan --check` compares the prediction with an expected value.
    """

    params: Positive
    codec: str

    @model_validator(mode="after")
    def _check(self) -> Wire:
        try:
            wire_bytes.bits_per_parameter(self.codec)
        except ValueError as error:
            raise FieldError("codec", str(error)) from None
        return self

    def predictions(self) -> Predictions:
        return {
            "bits_per_parameter": lambda: wire_bytes.bits_per_parameter(self.codec),
            "ratio": lambda: wire_bytes.ratio_to_fp32(self.codec),
            "bytes": lambda: wire_bytes.wire_bytes(self.params, self.codec),
        }


class Goodput(Inputs):
    """Inputs for predicting goodput, the fraction of time spent on useful training.

    Clusters are assumed to fail independently. `plan --check` compares the prediction with an expected value.
    """

    chips: Positive
    mtbi_years: Positive
    clusters: Count
    lost_s: NonNegative = throughput.LOST_S

    def predictions(self) -> Predictions:
        return {
            "goodput": lambda: throughput.goodput(
                self.chips, self.mtbi_years * throughput.YEAR_S, self.clusters, self.lost_s
            )
        }


class Bubble(Inputs):
    """Inputs for predicting a pipeline's bubble (idle) fraction.

    All stages are assumed to take equal time. `plan --check` compares the prediction with an expected value.
    """

    stages: Count
    microbatches: Count
    schedule: CaseInsensitive[Literal["1f1b", "gpipe", "interleaved"]] = "1f1b"
    chunks: Count | None = None
    """Model chunks (virtual stages) per stage, for the `interleaved` schedule."""

    @model_validator(mode="after")
    def _check(self) -> Bubble:
        if self.schedule == "interleaved" and self.chunks is None:
            raise FieldError(
                "chunks",
                "required for schedule 'interleaved'; set it to the number of model chunks per pipeline stage",
            )
        if self.schedule != "interleaved" and self.chunks not in (None, 1):
            raise FieldError("chunks", f"expected 1 for schedule '{self.schedule}', got {self.chunks}")
        return self

    def predictions(self) -> Predictions:
        return {
            "fraction": lambda: throughput.bubble_fraction(self.stages, self.microbatches, self.chunks or 1)
        }
