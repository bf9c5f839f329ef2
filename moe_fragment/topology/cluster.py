"""One cluster: the machines of one DeepSpeed job, with a fast network between them."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Annotated, ClassVar

from pydantic import AfterValidator, Field, model_validator

from moe_fragment.schema import NAME, NAME_RULE, Count, FieldError, NonNegative
from moe_fragment.topology.address import Advertised, Port
from moe_fragment.topology.host import Host, NetworkName, check_host_name, check_hosts
from moe_fragment.topology.link import Network
from moe_fragment.topology.measurements import MeasuredCompute
from moe_fragment.topology.quantities import UnitFormat, UnitSection, duration_as, rate_as, size_as
from moe_fragment.topology.remote_launch import Start
from moe_fragment.units import exact_duration, parse_duration

MAX_RANKS = 1_000_000
_GRACE_PERIOD_S, _MIN_GRACE_PERIOD_S = 30.0, 10.0
_WITHOUT_BF16 = re.compile(
    r"(?<![a-z0-9])(?:tesla)?(?:[vp]100|t4|p40?|k80|m[46]0|(?:rtx)?20[678]0)(?!\d)|gtx|titan|quadro",
    re.IGNORECASE,
)
"""Names of NVIDIA GPUs older than Ampere."""


def _check_name(name: str) -> str:
    if not re.fullmatch(NAME, name):
        raise ValueError(f"expected {NAME_RULE}, got {name!r}")
    return name


Name = Annotated[str, AfterValidator(_check_name)]
"""A cluster name. Its characters are restricted because it appears in paths, environment variables and commands."""


def _read_latency(form: object) -> float:
    if not isinstance(form, Mapping):
        raise ValueError(
            f"expected 'one_way:' or 'rtt:' before the duration, such as {{rtt: 20 us}}, got {form!r}"
        )
    if unknown := sorted(map(str, form.keys() - {"one_way", "rtt"})):
        raise FieldError(unknown[0], "unknown field, expected one_way or rtt")
    if len(form) != 1:
        raise ValueError(f"expected either one_way or rtt, got {'both' if form else 'neither'}")
    ((field, text),) = form.items()
    try:
        return parse_duration(text) / (2 if field == "rtt" else 1)
    except ValueError as error:
        raise FieldError(field, str(error)) from None


_LATENCY = UnitFormat("latency", _read_latency, lambda one_way_s: {"one_way": exact_duration(one_way_s)})


class Cluster(UnitSection):
    """A group of ranks on a fast network, given either as a number of ``processes`` or as ``hosts``."""

    keywords: ClassVar = {"accelerator": ("cpu",)}

    name: Name
    """Name of the cluster, unique within the fleet."""
    processes: Count | None = None
    """Number of ranks to start on the launching machine, or through Slurm, SkyPilot or Kubernetes."""
    hosts: tuple[Host, ...] = ()
    """The cluster's machines in rank order. Each runs one rank per slot."""
    accelerator: str = Field(default="cpu", min_length=1)
    """Device type of the ranks: ``cpu``, or a name from the planner's catalogue such as ``h100``."""
    bandwidth_bytes_per_s: Annotated[float | None, rate_as("bandwidth")] = None
    """Bandwidth between two ranks of the cluster, per direction; None if unspecified."""
    one_way_s: Annotated[float | None, _LATENCY] = None
    """One-way latency between two ranks of the cluster; None if unspecified."""
    start: Start | None = None
    """The ssh, Slurm, SkyPilot or Kubernetes settings. Default: local processes, or ssh to the first host."""
    grace_period_s: Annotated[float, duration_as("grace_period")] = _GRACE_PERIOD_S
    """Time to finish a step, save and exit after a preemption, a lost ssh connection or a stop request."""
    address: str = ""
    """Address at which other clusters reach this cluster's gateways. Defaults to the first host, or localhost."""
    port: Port | None = None
    """First TCP port of the gateways: the gateway of rail r listens on ``port + r``. Default: 29410, or any free port
    if that one is taken."""
    advertised_address: Advertised | None = None
    """``host`` or ``host:port`` that other clusters connect to, if NAT or a container maps it to the gateways. The
    gateway of rail r advertises this port plus r. ``MOE_FRAGMENT_ADVERTISED_ADDRESS`` overrides it."""
    inner_network: NetworkName | None = None
    """Interface or subnet for traffic within the cluster. Defaults to the one that routes to the first host."""
    outer_network: NetworkName | None = None
    """Interface or subnet for traffic to other clusters. Defaults to the one that has ``address``."""
    region: str | None = Field(default=None, min_length=1)
    """For the planner and SkyPilot: the cloud region, as named in the link catalogue, such as ``aws:us-east-1``."""
    network: Network | None = None
    """Planner only: the network type, set when ``bandwidth`` is a nominal rate. None means that ``bandwidth`` is the
    throughput achieved in practice."""
    ranks_per_node: Count | None = None
    """Planner only: ranks per machine. Defaults to the hosts' slots, or to all ranks of a local cluster."""
    node_bytes_per_s: Annotated[float | None, rate_as("node_bandwidth")] = None
    """Planner only: intra-node bandwidth per rank and direction with all ranks sending. Default: from the catalogue."""
    egress_bytes_per_s: Annotated[float | None, rate_as("egress_bandwidth")] = None
    """Planner only: limit on the combined bandwidth of all outgoing links; None for no limit."""
    memory_bytes: Annotated[Count | None, size_as("memory")] = None
    """Planner only: memory of one accelerator. Defaults to the catalogue value."""
    host_memory_bytes: Annotated[Count | None, size_as("host_memory")] = None
    """Planner only: host memory per rank; None if unspecified."""
    usd_per_hour: NonNegative | None = None
    """For the planner and `status`: hourly price per rank. Defaults to the catalogue's lowest on-demand price."""
    interruptions_per_hour: NonNegative | None = None
    """Planner only: how often the cluster is preempted or fails; None for never."""
    recovery_s: Annotated[float | None, duration_as("recovery")] = None
    """Planner only: time from an interruption until the cluster starts to load its checkpoint. Default: 5 min."""
    measured: MeasuredCompute | None = None
    """The measured compute speed of one rank, as written by ``moe-fragment profile``. Used for plans and MFU."""

    @model_validator(mode="after")
    def _check(self) -> Cluster:
        if self.processes is not None and self.hosts:
            raise FieldError(
                "processes", "set `processes` (a rank count) or `hosts` (a list of machines), not both"
            )
        if self.processes is None and not self.hosts:
            raise FieldError(
                "processes",
                "expected a number of local processes, got nothing; for a cluster on other machines, set "
                "`hosts` or `hostfile` instead",
            )
        if self.size > MAX_RANKS:
            raise FieldError(
                "hosts" if self.hosts else "processes",
                f"expected at most {MAX_RANKS:,} ranks, got {self.size:,}",
            )
        check_hosts(self.hosts)
        self._check_start()
        if not self.accelerator.strip():
            raise FieldError("accelerator", "expected a name such as 'cpu' or 'h100', got ''")
        if self.bandwidth_bytes_per_s is not None and not self.bandwidth_bytes_per_s > 0:
            raise FieldError(
                "bandwidth", f"expected a rate above zero, got {self.bandwidth_bytes_per_s:g} B/s"
            )
        if self.one_way_s is not None and not 0 <= self.one_way_s < math.inf:
            raise FieldError(
                "latency", f"expected a finite duration of zero or more, got {self.one_way_s:g} s one way"
            )
        for field, rate in (
            ("node_bandwidth", self.node_bytes_per_s),
            ("egress_bandwidth", self.egress_bytes_per_s),
        ):
            if rate is not None and not rate > 0:
                raise FieldError(field, f"expected a rate above zero, got {rate:g} B/s")
        if self.recovery_s is not None and not 0 <= self.recovery_s < math.inf:
            raise FieldError(
                "recovery", f"expected a finite duration of zero or more, got {self.recovery_s:g} s"
            )
        if self.ranks_per_node is not None and self.ranks_per_node > self.size:
            raise FieldError(
                "ranks_per_node",
                f"expected at most {self.size} (the cluster's total number of ranks), got {self.ranks_per_node}",
            )
        if self.network is not None and self.bandwidth_bytes_per_s is None:
            raise FieldError(
                "network",
                "requires bandwidth; set the cluster's `bandwidth`, or remove `network`. The planner uses "
                "`network` only to estimate the usable share of the bandwidth",
            )
        if self.inner_network is not None and not self.is_multinode:
            raise FieldError("inner_network", "applies only to a cluster with several hosts; remove it")
        if self.address:
            try:
                check_host_name(self.address)
            except ValueError as error:
                raise FieldError("address", str(error)) from None
        else:
            address = self.hosts[0].host.rpartition("@")[2] if self.hosts else "localhost"
            object.__setattr__(self, "address", address)  # frozen from here on
        return self

    def _check_start(self) -> None:
        slurm = self.start and self.start.slurm
        if not _MIN_GRACE_PERIOD_S < self.grace_period_s < math.inf:
            raise FieldError(
                "grace_period", f"expected more than {_MIN_GRACE_PERIOD_S:g} s, got {self.grace_period_s:g} s"
            )
        if slurm and slurm.time_s and self.grace_period_s > max(slurm.time_s / 2, _GRACE_PERIOD_S):
            raise FieldError(
                "grace_period",
                f"expected at most half of start.slurm.time, got {exact_duration(self.grace_period_s)} "
                f"with a time limit of {exact_duration(slurm.time_s)}. "
                "Training stops one grace_period before the Slurm job's time limit",
            )
        scheduler = self.start.scheduler if self.start else None
        if scheduler and self.hosts:
            raise FieldError(
                f"start.{scheduler.lower()}",
                f"{scheduler} chooses the machines; replace `hosts` with `processes` (a rank count)",
            )
        if scheduler and self.start and self.size % self.start.nodes:
            raise FieldError(
                f"start.{scheduler.lower()}.nodes",
                f"{self.size} processes cannot be spread evenly over {self.start.nodes} nodes",
            )
        if self.start and not scheduler and not self.hosts:
            raise FieldError(
                "start", "requires `hosts` or `start.slurm`; for a cluster on this machine, remove `start`"
            )

    @property
    def size(self) -> int:
        """Number of ranks in the cluster."""
        return self.processes or sum(host.slots for host in self.hosts)

    @property
    def has_native_bf16(self) -> bool:
        """Whether the accelerator supports bf16, judged by its name. False for CPUs, because only some support it."""
        return self.accelerator != "cpu" and not _WITHOUT_BF16.search(self.accelerator)

    @property
    def is_local(self) -> bool:
        """Whether the cluster's ranks run on the launching machine."""
        return self.processes is not None and self.start is None

    @property
    def is_on_platform(self) -> bool:
        """Whether SkyPilot or Kubernetes starts and restarts the cluster."""
        return bool(self.start and self.start.platform)

    @property
    def is_multinode(self) -> bool:
        """Whether the cluster spans several machines."""
        return len(self.hosts) > 1 or bool(self.start and self.start.nodes > 1)

    is_spread: ClassVar = is_multinode

    @property
    def ranks_per_host(self) -> int:
        """Number of ranks per machine; the minimum if the machines differ."""
        if self.hosts:
            return min(host.slots for host in self.hosts)
        return self.size // (self.start.nodes if self.start else 1)
