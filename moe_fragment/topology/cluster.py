"""One cluster: the machines of one DeepSpeed job, with a fast network between them."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Annotated, ClassVar

from pydantic import AfterValidator, Field, model_validator

from moe_fragment.schema import NAME, NAME_RULE, Count, FieldError, NonNegative
from moe_fragment.topology.host import Host, NetworkName, check_host_name, check_hosts
from moe_fragment.topology.link import Network
from moe_fragment.topology.measurements import MeasuredCompute
from moe_fragment.topology.quantities import Form, Written, duration_as, rate_as, size_as
from moe_fragment.topology.remote_launch import Start
from moe_fragment.units import exact_duration, parse_duration

MAX_RANKS = 1_000_000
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
"""Goes into file names, environment variables and command lines, so it is kept plain."""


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


_LATENCY = Written("latency", _read_latency, lambda one_way_s: {"one_way": exact_duration(one_way_s)})


class Cluster(Form):
    """Ranks that reach each other fast. Either ``processes`` on this machine or ``hosts``, never both."""

    keywords: ClassVar = {"accelerator": ("cpu",)}

    name: Name
    """Unique in the fleet."""
    processes: Count | None = None
    """Ranks started on the machine that launches."""
    hosts: tuple[Host, ...] = ()
    """Its machines, in rank order; each counts as many ranks as its slots."""
    accelerator: str = Field(default="cpu", min_length=1)
    """What a rank computes on: ``cpu``, or the accelerator's name in the planner's table such as ``h100``."""
    bandwidth_bytes_per_s: Annotated[float | None, rate_as("bandwidth")] = None
    """Bandwidth between two ranks of the cluster, each way; None where nobody said."""
    one_way_s: Annotated[float | None, _LATENCY] = None
    """Latency between two ranks of the cluster, one way; None where nobody said."""
    start: Start | None = None
    """How ``launch`` starts it; None for processes of this machine, or by ssh on its first host."""
    address: str = ""
    """Where other clusters reach its gateways; left empty, it becomes localhost or the first host."""
    inner_network: NetworkName | None = None
    """On which its hosts reach each other: an interface or a subnet; None for that which leads to the first host."""
    outer_network: NetworkName | None = None
    """On which other clusters reach its gateways, likewise; None for that of ``address``."""
    region: str | None = Field(default=None, min_length=1)
    """For plans: where it is, as the planner's catalogue of links names it, such as ``aws:us-east-1``."""
    network: Network | None = None
    """For plans: kind of network whose nominal rate ``bandwidth`` is; None if it is what is really reached."""
    ranks_per_node: Count | None = None
    """For plans: ranks that share a machine; None for as many as its hosts have slots (or all, if local)."""
    node_bytes_per_s: Annotated[float | None, rate_as("node_bandwidth")] = None
    """For plans: each rank to the others of its machine when all talk, one direction; None for the catalogue's."""
    egress_bytes_per_s: Annotated[float | None, rate_as("egress_bandwidth")] = None
    """For plans: what all links out of the cluster carry together; None for as much as they can."""
    memory_bytes: Annotated[Count | None, size_as("memory")] = None
    """For plans: of one accelerator; None for the catalogue's."""
    host_memory_bytes: Annotated[Count | None, size_as("host_memory")] = None
    """For plans: of the host, per rank; None where nobody said."""
    usd_per_hour: NonNegative | None = None
    """For plans: rent of one rank; None for the catalogue's lowest price on demand."""
    interruptions_per_hour: NonNegative | None = None
    """For plans: how often the cluster is reclaimed or fails; None for never."""
    recovery_s: Annotated[float | None, duration_as("recovery")] = None
    """For plans: from an interruption until the cluster trains again; None for the planner's default."""
    measured: MeasuredCompute | None = None
    """For plans: what a rank was measured to compute; None where nobody did."""

    @model_validator(mode="after")
    def _check(self) -> Cluster:
        if self.processes is not None and self.hosts:
            raise FieldError("processes", "expected either processes or hosts, got both")
        if self.processes is None and not self.hosts:
            raise FieldError(
                "processes", "expected a number of local processes (or hosts or hostfile), got nothing"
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
            raise FieldError("bandwidth", "expected a rate above zero")
        if self.one_way_s is not None and not 0 <= self.one_way_s < math.inf:
            raise FieldError("latency", "expected a finite duration of zero or more")
        for field, rate in (
            ("node_bandwidth", self.node_bytes_per_s),
            ("egress_bandwidth", self.egress_bytes_per_s),
        ):
            if rate is not None and not rate > 0:
                raise FieldError(field, "expected a rate above zero")
        if self.recovery_s is not None and not 0 <= self.recovery_s < math.inf:
            raise FieldError("recovery", "expected a finite duration of zero or more")
        if self.ranks_per_node is not None and self.ranks_per_node > self.size:
            raise FieldError("ranks_per_node", f"expected at most the {self.size} ranks of the cluster")
        if self.network is not None and self.bandwidth_bytes_per_s is None:
            raise FieldError("network", "expected bandwidth beside it, which it is about")
        if self.inner_network is not None and not self.is_spread:
            raise FieldError("inner_network", "expected several hosts beside it, which it joins")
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
        if slurm and self.hosts:
            raise FieldError(
                "start.slurm", "expected processes beside it, as the scheduler chooses the hosts"
            )
        if slurm and self.size % slurm.nodes:
            raise FieldError(
                "start.slurm.nodes", f"{self.size} processes cannot be spread evenly over {slurm.nodes}"
            )
        if self.start and not slurm and not self.hosts:
            raise FieldError(
                "start", "expected hosts (or slurm in it) for a cluster that is not on this machine"
            )

    @property
    def size(self) -> int:
        """Ranks in the cluster."""
        return self.processes or sum(host.slots for host in self.hosts)

    @property
    def has_native_bf16(self) -> bool:
        """Whether the accelerator has bf16 arithmetic, judged by its name. CPUs vary, and count as lacking it."""
        return self.accelerator != "cpu" and not _WITHOUT_BF16.search(self.accelerator)

    @property
    def is_local(self) -> bool:
        """Whether its ranks run on the machine that launches."""
        return self.processes is not None and self.start is None

    @property
    def is_spread(self) -> bool:
        """Whether it has several machines."""
        return len(self.hosts) > 1 or bool(self.start and self.start.slurm and self.start.slurm.nodes > 1)

    @property
    def ranks_per_host(self) -> int:
        """Ranks on each of its machines, on the smallest if they differ."""
        if self.hosts:
            return min(host.slots for host in self.hosts)
        return self.size // (self.start.slurm.nodes if self.start and self.start.slurm else 1)
