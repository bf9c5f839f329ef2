"""Defines the settings of `benchmarks.planning.predicted` and converts them to planner inputs.

Compute time is measured once per workload and message cost once per fleet; all settings reuse these values.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from benchmarks.fleet import NAMES
from benchmarks.planning.predicted_models import FAMILIES, MODELS
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.parameters import training_flops_per_token
from moe_fragment.planning.cost_model.wire_bytes import describe_codec
from moe_fragment.planning.fleet import Fleet, Path, Site
from moe_fragment.planning.job import Job
from moe_fragment.settings.dispatch_quantization import DispatchQuantization
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.topology import Topology

RELAYED = (
    "allreduce",
    "allreduce, slow",
    "allreduce int8",
    "local SGD",
    "DiLoCo, all replicated",
    "uneven placement",
    "wide DiLoCo int8",
    "wide local SGD, local routing",
    "overlapped int4",
    "overlapped int4, slow",
    "four, overlapped int4",
    "four, overlapped int4, slow",
    "four, requantized gradients",
    *(f"few layers, {family}{link}" for family in FAMILIES for link in ("", ", slow")),
)
"""Settings that are also run on really delayed links."""
BUCKETED = (
    "allreduce",
    "allreduce, slow",
    "DiLoCo int8",
    "wide int8, near",
    "wide DiLoCo int8",
    "wide local SGD, local routing",
)
"""Settings of two clusters that are also run with the kernel's token bucket."""


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The model, batch, placement and expert options of a benchmark run."""

    model: str
    sizes: tuple[int, ...] = (1, 1)
    """Ranks per cluster."""
    batches: tuple[int, ...] = (4, 4)
    """Sequences per step of each cluster."""
    pinned: tuple[int, ...] = (4, 4)
    """Experts per layer that only this cluster holds; all clusters hold the rest."""
    micro_batches: int = 1
    checkpointing: bool = False
    dispatch_quantization: DispatchQuantization = "none"
    """This field and the next six mirror the recipe's `experts` section."""
    traffic_budget: int | None = None
    traffic_budget_fraction: float | None = None
    exchange_every: int = 1
    interleave: int = 1
    overlap_forward_backward: bool = False
    delay_wgrad: int = 0
    pauses_s: tuple[float, ...] = ()
    """Each cluster's sleep per layer in forward (doubled in backward), to emulate a slower accelerator."""

    @property
    def clusters(self) -> int:
        return len(self.sizes)

    @property
    def replicated(self) -> int:
        """Experts per layer that every cluster holds."""
        return MODELS[self.model].experts - sum(self.pinned)

    def tokens(self, cluster: int) -> int:
        """Return the tokens per step on one rank of `cluster`."""
        return self.batches[cluster] * MODELS[self.model].sequence // self.sizes[cluster]

    def job(self) -> Job:
        """Convert the workload to a planner job."""
        model = MODELS[self.model]
        return Job.model_validate(
            {
                "model": model.shape(),
                "sequence_length": model.sequence,
                "batch": sum(self.batches),
                "dtype": "fp32",
                "activation_checkpointing": self.checkpointing,
                "dispatch_quantization": self.dispatch_quantization,
                "traffic_budget": self.traffic_budget,
                "traffic_budget_fraction": self.traffic_budget_fraction,
            }
        )


@dataclass(frozen=True, kw_only=True)
class Setting:
    """A workload with its links and sync strategy."""

    name: str
    workload: Workload
    bandwidth: str
    rtt: str
    jitter: str = "0 ms"
    far: tuple[str, str] | None = None
    """Bandwidth and round trip of the links to and from the last cluster, where they differ."""
    sync: Mapping[str, Any] = field(default_factory=dict)
    """The `sync` section of the recipe; codecs by name."""
    exchange: str = "tokens"

    @property
    def every(self) -> int:
        """The sync interval in steps."""
        return int(self.sync.get("every", 1))

    def links(self) -> tuple[dict[str, Any], ...]:
        """Return the `links` section of the topology."""
        names = NAMES[: self.workload.clusters]
        result = []
        for a, b in itertools.combinations(names, 2):
            bandwidth, rtt = self.far if self.far and b == names[-1] else (self.bandwidth, self.rtt)
            result.append({"between": [a, b], "bandwidth": bandwidth, "rtt": rtt, "jitter": self.jitter})
        return tuple(result)

    def topology(self) -> Topology:
        clusters = [
            {"name": name, "processes": size} for name, size in zip(NAMES, self.workload.sizes, strict=False)
        ]
        return Topology.from_dict({"clusters": clusters, "links": list(self.links())})

    def candidate(self) -> Candidate:
        """Convert the setting to a planner candidate."""
        work = self.workload
        return Candidate(
            strategy=self.sync.get("strategy", "allreduce"),
            batches=work.batches,
            pinned=work.pinned,
            replicated=work.replicated,
            every=self.every,
            fragments=self.sync.get("fragments", 1),
            overlap=self.sync.get("overlap", 0),
            codec=describe_codec(self.sync.get("codec")),
            requantize=SyncConfig.model_validate(self.sync).requantizes,
            overlap_grad_reduce=self.sync.get("overlap_grad_reduce", False),
            exchange=self.exchange,  # type: ignore[arg-type]
            exchange_every=work.exchange_every,
            interleave=work.interleave,
            overlap_forward_backward=work.overlap_forward_backward,
            delay_wgrad=work.delay_wgrad,
            row_codec="fp32",
            micro_batches=work.micro_batches,
        )


@dataclass(frozen=True)
class Compute:
    """Each cluster's measured step time, excluding waits for other clusters."""

    step_s: tuple[float, ...]


@dataclass(frozen=True)
class Messages:
    """The measured cost of messages on unlimited links and an idle machine."""

    message_s: float
    """Seconds of an exchange of a few bytes."""
    bytes_per_s: float
    """Rate of a large exchange."""


def fleet_of(setting: Setting, compute: Compute, messages: Messages) -> Fleet:
    """Build the planner's fleet from a setting and its calibration measurements."""
    work = setting.workload
    topology = setting.topology()
    job = setting.workload.job()
    flops = training_flops_per_token(job.model, job.sequence_length)
    sites = []
    for cluster, (name, size) in enumerate(zip(topology.names, work.sizes, strict=True)):
        per_token = compute.step_s[cluster] / work.tokens(cluster)
        sites.append(
            Site(
                name=name,
                ranks=size,
                accelerator="cpu",
                flops=flops / per_token,
                flops_source="measured, apart from waits",
                step_s_per_token=per_token,
            )
        )
    paths = {}
    for i, j in itertools.permutations(range(work.clusters), 2):
        link = topology.link(topology.names[i], topology.names[j])
        paths[i, j] = Path(
            bytes_per_s=min(link.bandwidth_bytes_per_s, messages.bytes_per_s),
            one_way_s=link.one_way_s,
            jitter_s=link.jitter_s,
            message_s=messages.message_s,
            source="set, and at most what this machine moves",
        )
    return Fleet(sites=tuple(sites), paths=paths, rails=topology.num_rails)


SMALL = Workload(model="small")
WIDE = Workload(model="wide", batches=(2, 2))
THREE = Workload(model="small", sizes=(1, 1, 1), batches=(4, 4, 4), pinned=(3, 3, 2))
OUTER = {"learning_rate": 0.4}
STREAM = {"strategy": "streaming_diloco", "every": 8, "fragments": 2, "outer": OUTER}
DILOCO = {"strategy": "diloco", "every": 4, "outer": OUTER}
LOCAL_SGD = {"strategy": "local_sgd", "every": 4}
OVERLAPPED = {"strategy": "overlapped_local_sgd", "codec": "int4", "error_feedback": 1.0}


def mostly_asleep(clusters: int) -> Workload:
    """Return a replicated workload whose step takes half a second, but leaves the cores idle as a GPU would."""
    return Workload(
        model="small",
        sizes=(1,) * clusters,
        batches=(1,) * clusters,
        pinned=(0,) * clusters,
        pauses_s=(0.08,) * clusters,
    )


def settings_for(
    workload: Workload, exchange: str, *rows: tuple[str, str, str, Mapping[str, Any]]
) -> tuple[Setting, ...]:
    """Create one setting for each (name, bandwidth, round-trip time, sync) row."""
    return tuple(
        Setting(name=name, workload=workload, bandwidth=bandwidth, rtt=rtt, sync=sync, exchange=exchange)
        for name, bandwidth, rtt, sync in rows
    )


SETTINGS = (
    *settings_for(
        SMALL,
        "tokens",
        ("allreduce", "100 Mbit/s", "40 ms", {}),
        ("allreduce, slow", "20 Mbit/s", "10 ms", {}),
        ("allreduce, far", "5 Gbit/s", "120 ms", {}),
        ("allreduce int8", "50 Mbit/s", "20 ms", {"codec": "int8"}),
        ("butterfly", "100 Mbit/s", "20 ms", {"strategy": "butterfly"}),
        ("local SGD", "100 Mbit/s", "60 ms", LOCAL_SGD),
        ("DiLoCo int8", "50 Mbit/s", "20 ms", DILOCO | {"codec": "int8"}),
        ("streaming with dispatch", "20 Mbit/s", "20 ms", STREAM | {"overlap": 2}),
    ),
    *settings_for(
        SMALL,
        "local",
        ("local SGD, local routing", "20 Mbit/s", "60 ms", LOCAL_SGD),
        ("streaming, local routing", "20 Mbit/s", "40 ms", STREAM | {"overlap": 3}),
    ),
    *settings_for(
        WIDE,
        "tokens",
        ("wide", "5 Gbit/s", "1 ms", {}),
        ("wide int8, near", "1 Gbit/s", "4 ms", {"codec": "int8"}),
        ("wide DiLoCo int8", "1 Gbit/s", "4 ms", DILOCO | {"codec": "int8"}),
        ("wide streaming with dispatch", "500 Mbit/s", "4 ms", STREAM | {"overlap": 2}),
    ),
    *settings_for(
        WIDE,
        "local",
        ("wide local SGD, local routing", "500 Mbit/s", "50 ms", LOCAL_SGD),
        ("wide, bf16 gradients, local routing", "2 Gbit/s", "10 ms", {"codec": "bf16"}),
    ),
    *settings_for(SMALL, "weights", ("weight fetching", "100 Mbit/s", "20 ms", {})),
    *settings_for(WIDE, "weights", ("wide, weight fetching", "2 Gbit/s", "4 ms", LOCAL_SGD)),
    *settings_for(
        Workload(model="small", batches=(16, 16), micro_batches=4, overlap_forward_backward=True),
        "tokens",
        ("forward overlap", "200 Mbit/s", "4 ms", LOCAL_SGD),
        ("forward overlap, slow", "50 Mbit/s", "10 ms", LOCAL_SGD),
        ("forward overlap, far", "1 Gbit/s", "80 ms", LOCAL_SGD),
    ),
    *settings_for(
        replace(WIDE, interleave=2, delay_wgrad=2),
        "tokens",
        ("delayed wgrad", "1 Gbit/s", "10 ms", {}),
        ("delayed wgrad, slow", "300 Mbit/s", "10 ms", {}),
        ("delayed wgrad, far", "1 Gbit/s", "80 ms", LOCAL_SGD),
    ),
    *settings_for(
        Workload(model="wide", batches=(8, 8)),
        "local",
        ("blocking reduce, local routing", "500 Mbit/s", "10 ms", {}),
        ("overlapped reduce, local routing", "500 Mbit/s", "10 ms", {"overlap_grad_reduce": True}),
        ("overlapped reduce, local routing, slow", "100 Mbit/s", "50 ms", {"overlap_grad_reduce": True}),
    ),
    *settings_for(
        Workload(model="wide", batches=(8, 8)),
        "tokens",
        ("overlapped reduce", "500 Mbit/s", "10 ms", {"overlap_grad_reduce": True}),
    ),
    *settings_for(
        Workload(model="small", batches=(16, 16), traffic_budget_fraction=0.4),
        "tokens",
        ("fractional budget", "100 Mbit/s", "4 ms", LOCAL_SGD),
        ("fractional budget, far", "50 Mbit/s", "40 ms", LOCAL_SGD),
    ),
    *settings_for(
        mostly_asleep(2),
        "local",
        ("overlapped int4", "100 Mbit/s", "100 ms", OVERLAPPED),
        ("overlapped int4, slow", "5 Mbit/s", "100 ms", OVERLAPPED),
    ),
    *settings_for(
        mostly_asleep(4),
        "local",
        ("four, overlapped int4", "100 Mbit/s", "100 ms", OVERLAPPED),
        ("four, overlapped int4, slow", "2 Mbit/s", "100 ms", OVERLAPPED),
        ("four, requantized gradients", "20 Mbit/s", "100 ms", {"codec": "int4", "requantize": True}),
    ),
    *(
        setting
        for family in FAMILIES
        for setting in settings_for(
            Workload(model=family, batches=(8, 8)),
            "tokens",
            (f"few layers, {family}", "200 Mbit/s", "30 ms", LOCAL_SGD),
            (f"few layers, {family}, slow", "20 Mbit/s", "30 ms", DILOCO | {"codec": "int8"}),
        )
    ),
    Setting(name="allreduce, jitter", workload=SMALL, bandwidth="100 Mbit/s", rtt="30 ms", jitter="10 ms"),
    Setting(
        name="three, one far",
        workload=THREE,
        bandwidth="200 Mbit/s",
        rtt="20 ms",
        far=("50 Mbit/s", "100 ms"),
    ),
    Setting(
        name="DiLoCo, all replicated",
        workload=Workload(model="small", pinned=(0, 0)),
        bandwidth="20 Mbit/s",
        rtt="80 ms",
        sync=DILOCO,
        exchange="local",
    ),
    Setting(
        name="three, uneven, local SGD",
        workload=Workload(model="small", sizes=(1, 1, 1), batches=(4, 4, 4), pinned=(4, 2, 2)),
        bandwidth="100 Mbit/s",
        rtt="30 ms",
        sync=LOCAL_SGD,
    ),
    Setting(
        name="two of two ranks",
        workload=Workload(model="small", sizes=(2, 2), batches=(8, 8)),
        bandwidth="50 Mbit/s",
        rtt="20 ms",
    ),
    Setting(
        name="uneven placement",
        workload=Workload(model="small", pinned=(6, 2)),
        bandwidth="50 Mbit/s",
        rtt="10 ms",
    ),
    Setting(
        name="partly replicated, two micro-batches",
        workload=Workload(model="small", pinned=(2, 2), micro_batches=2),
        bandwidth="100 Mbit/s",
        rtt="20 ms",
    ),
    Setting(
        name="slowed cluster, local SGD",
        workload=Workload(model="small", pauses_s=(0.0, 0.02)),
        bandwidth="200 Mbit/s",
        rtt="20 ms",
        sync=LOCAL_SGD,
    ),
    Setting(
        name="wide, uneven batches, local routing",
        workload=Workload(model="wide", batches=(1, 3)),
        bandwidth="500 Mbit/s",
        rtt="40 ms",
        sync=LOCAL_SGD,
        exchange="local",
    ),
    Setting(
        name="wide, all replicated, streaming int8",
        workload=Workload(model="wide", batches=(2, 2), pinned=(0, 0)),
        bandwidth="100 Mbit/s",
        rtt="60 ms",
        sync=STREAM | {"overlap": 2, "codec": "int8"},
        exchange="local",
    ),
    Setting(
        name="wide, uneven placement, DiLoCo",
        workload=Workload(model="wide", batches=(2, 2), pinned=(6, 2)),
        bandwidth="2 Gbit/s",
        rtt="2 ms",
        sync=DILOCO,
    ),
    Setting(
        name="wide, three, all replicated, DiLoCo int8",
        workload=Workload(model="wide", sizes=(1, 1, 1), batches=(2, 2, 2), pinned=(0, 0, 0)),
        bandwidth="1 Gbit/s",
        rtt="30 ms",
        sync=DILOCO | {"codec": "int8"},
        exchange="local",
    ),
    Setting(
        name="wide, recomputed",
        workload=Workload(model="wide", batches=(2, 2), checkpointing=True),
        bandwidth="5 Gbit/s",
        rtt="4 ms",
    ),
    Setting(
        name="wide, slowed cluster",
        workload=Workload(model="wide", batches=(2, 2), pauses_s=(0.0, 0.04)),
        bandwidth="1 Gbit/s",
        rtt="4 ms",
    ),
)
