"""A fleet: clusters, the links between them, rails, and where its coordinator runs.

Written as YAML with units, held in bytes and seconds. Unequal clusters are ordinary. Not here: which expert lives where
(placement), and how anything is started (launch).

clusters:
  - name: alpha
    processes: 2                # or hosts: [{host: node1, slots: 8}], or hostfile: alpha.hosts
    start: {directory: /data, python: env/bin/python} # for launch, where hosts are others; or {slurm: {nodes: 2}}
    accelerator: h100
    bandwidth: 400 Gbit/s       # between two ranks of the cluster
    latency: {rtt: 20 us}       # or {one_way: 10 us}
    address: alpha.example      # where other clusters reach it
    inner_network: 10.0.1.0/24  # on which its hosts reach each other; or an interface, eth1
    outer_network: wg0          # on which other clusters reach it
    region: aws:us-east-1       # this and all below: for plans only, docs/topologies.md says more
    network: ethernet           # bandwidth is nominal, of ordinary Ethernet; or distance_aware
    ranks_per_node: 8
    node_bandwidth: 450 GB/s    # each rank to the others of its machine
    egress_bandwidth: 20 Gbit/s # of all links out of the cluster
    memory: 80 GB               # of an accelerator
    host_memory: 200 GB         # of the host, per rank
    usd_per_hour: 2.5           # rent of a rank
    interruptions_per_hour: 0.02
    recovery: 5 min
    measured: {as_of: 2026-11-30, dtype: bf16, matmul_tflops: 650, step_s_per_token: 0.0002, step_model: OLMoE}
links:
  - between: [alpha, beta]      # both ways alike; or from: alpha, to: beta for one way
    bandwidth: 5 Gbit/s         # each way
    rtt: 30 ms                  # or one_way: 15 ms, or distance: 3000 km
    jitter: 2 ms
    loss: 0.01 %
    network: ethernet           # these and all below: for plans only
    usd_per_gb: 0.02
    measured:                   # and jitter, message (a fixed time per message)
      {as_of: 2026-11-30, rtt: 31 ms, bandwidth: [{size: 64 MiB, streams: 8, rate: 4.2 Gbit/s}]}
  - {between: all, bandwidth: 1 Gbit/s, rtt: 50 ms} # every link without an entry; egress_bandwidth: of each cluster
rails: 2
coordinator: alpha.example:29400
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from pydantic import Field, ValidationError, model_validator

from moe_fragment.schema import ConfigError, Count, FieldError, Section, explain, load_yaml
from moe_fragment.shipped import find
from moe_fragment.topology.cluster import Cluster, Host
from moe_fragment.topology.hostfile import HostfileError, read_hostfile
from moe_fragment.topology.link import Link, check_pairs, is_for_all, read_entry, read_for_all
from moe_fragment.topology.quantities import inside

MAX_CLUSTERS = 256
"""The limit for a topology file; the number of links grows with its square."""
_T = TypeVar("_T")
_ADDRESS = re.compile(r"(?P<host>\[[0-9A-Fa-f:.]+\]|[^\s:/]+):(?P<port>\d{1,5})")


def check_address(text: str) -> None:
    """Refuse what is no `host:port`, with part of a sentence.

    Raises:
        ValueError: it is none.
    """
    match = _ADDRESS.fullmatch(text)
    if match is None or not 0 < int(match["port"]) < 65536:
        raise ValueError(f"expected 'host:port', got {text!r}")


class TopologyError(ConfigError):
    """A topology that cannot be used; the message names the file, the field and what was expected."""


class Topology(Section):
    """What the fleet is. Built from a file by ``load``, or from ``Cluster`` and ``Link`` objects."""

    clusters: tuple[Cluster, ...] = Field(min_length=1)
    """The clusters, in the order that numbers them everywhere."""
    links: tuple[Link, ...] = ()
    """One per ordered pair of clusters; kept sorted by source and target."""
    rails: Count | None = None
    """Rails between the clusters, each with a gateway rank in every cluster; None for as many as fit."""
    coordinator: str | None = None
    """``host:port`` of a coordinator that already runs; None starts one with the fleet."""

    @model_validator(mode="after")
    def _check(self) -> Topology:
        names = self.names
        for index, name in enumerate(names):
            if name in names[:index]:
                raise FieldError(f"clusters[{index}].name", f"'{name}' is used twice")
        check_pairs(names, ((f"links[{i}]", link.source, link.target) for i, link in enumerate(self.links)))
        by_pair = sorted(self.links, key=lambda link: (names.index(link.source), names.index(link.target)))
        object.__setattr__(self, "links", tuple(by_pair))
        smallest = min(self.clusters, key=lambda cluster: cluster.size)
        if self.rails is not None and self.rails > smallest.size:
            raise FieldError(
                "rails",
                f"expected at most {smallest.size}, the size of the smallest cluster '{smallest.name}' "
                f"(each rail needs a rank of its own in every cluster), got {self.rails}",
            )
        if self.coordinator is not None:
            try:
                check_address(self.coordinator)
            except ValueError as error:
                raise FieldError("coordinator", str(error)) from None
        return self

    @classmethod
    def load(cls, path: str | Path) -> Topology:
        """Read a YAML file, or a shipped topology by its name; a ``hostfile`` in it is looked up beside it.

        Raises:
            TopologyError: one sentence that names the file, the field and what was expected.
        """
        try:
            file = find(path, "topology")
            data = load_yaml(file)
        except ConfigError as error:
            raise TopologyError(str(error)) from None
        return cls.from_dict(data, where=str(path), base=file.parent)

    @classmethod
    def from_dict(
        cls,
        data: Mapping[str, Any],
        where: str = "topology.yaml",
        *,
        within: str = "",
        base: Path | None = None,
    ) -> Topology:
        """What the YAML form says, already parsed.

        Args:
            data: the mapping, quantities as text with their units.
            where: the file that errors name.
            within: dotted path of the topology inside that file, for errors; empty if it is the whole file.
            base: folder that a relative ``hostfile`` is looked up in; default the current one.

        Raises:
            TopologyError: one sentence that names ``where``, the field and what was expected.
        """
        try:
            return cls.model_validate(_read(data, base or Path()))
        except ValidationError as error:
            raise TopologyError(explain(error, where, within)) from None
        except FieldError as error:
            field = f"{within}.{error.field}" if within else error.field
            raise TopologyError(f"{where}: {field}: {error.message}") from None

    def to_dict(self) -> dict[str, Any]:
        """The YAML form, self-contained (no hostfile); ``from_dict`` gives back an equal topology."""
        links = {(link.source, link.target): link for link in self.links}
        entries = []
        for link in self.links:
            ways = link.source, link.target
            if links.pop(ways, None) is None:
                continue
            form = link.write()
            del form["source"], form["target"]
            back = links.get((link.target, link.source))
            if back == link.model_copy(update={"source": link.target, "target": link.source}):
                del links[link.target, link.source]
                entries.append({"between": [*ways], **form})
            else:
                entries.append({"from": link.source, "to": link.target, **form})
        form = {"clusters": [cluster.write() for cluster in self.clusters]}
        rest = {"links": entries or None, "rails": self.rails, "coordinator": self.coordinator}
        return form | {field: value for field, value in rest.items() if value is not None}

    @property
    def names(self) -> tuple[str, ...]:
        """Cluster names, in order."""
        return tuple(cluster.name for cluster in self.clusters)

    def index(self, name: str) -> int:
        """Position of the cluster called ``name``."""
        if name not in self.names:
            raise TopologyError(f"unknown cluster '{name}', expected one of {', '.join(self.names)}")
        return self.names.index(name)

    @property
    def sizes(self) -> tuple[int, ...]:
        """Ranks per cluster."""
        return tuple(cluster.size for cluster in self.clusters)

    @property
    def world_size(self) -> int:
        """Ranks in the fleet."""
        return sum(self.sizes)

    @property
    def num_rails(self) -> int:
        """How many rails the fleet has: ``rails`` where given, otherwise the size of the smallest cluster."""
        return self.rails or min(self.sizes)

    @property
    def is_local(self) -> bool:
        """Whether the whole fleet runs on the machine that launches it."""
        return all(cluster.is_local for cluster in self.clusters)

    def address(self, index: int) -> str:
        """Where clusters elsewhere reach the first host of one; empty where nobody said and they have to find out."""
        own = self.clusters[index]
        return "" if own.address == "localhost" and not self.is_local else own.address

    def near(self, name: str) -> tuple[int, ...]:
        """Positions of all clusters by latency from the cluster called ``name`` and back, that cluster first."""

        def round_trip_s(other: str) -> float:
            if other == name:
                return -1.0
            return self.link(name, other).one_way_s + self.link(other, name).one_way_s

        self.index(name)
        return tuple(sorted(range(len(self.names)), key=lambda index: round_trip_s(self.names[index])))

    def only(self, names: Collection[str]) -> Topology:
        """The topology of these clusters, in its own order, with as many rails as the smallest of them carries."""
        chosen = tuple(cluster for cluster in self.clusters if cluster.name in names)
        return Topology(
            clusters=chosen,
            links=tuple(link for link in self.links if link.source in names and link.target in names),
            rails=self.rails and min(self.rails, *(cluster.size for cluster in chosen)),
            coordinator=self.coordinator,
        )

    def link(self, source: str, target: str) -> Link:
        """The link from ``source`` to ``target``, by name; this direction only."""
        source_index, target_index = self.index(source), self.index(target)
        if source_index == target_index:
            raise TopologyError(f"there is no link from '{source}' to itself")
        # Sorted by source and target with the diagonal left out.
        return self.links[source_index * (len(self.names) - 1) + target_index - (target_index > source_index)]


def _read(data: Any, base: Path) -> Any:
    """The arguments of `Topology` in the YAML form; what is of the wrong kind is left to it."""
    if not isinstance(data, Mapping):
        return data
    values, clusters = dict(data), []
    if isinstance(data.get("clusters"), list):
        if len(data["clusters"]) > MAX_CLUSTERS:
            raise FieldError(
                "clusters", f"expected at most {MAX_CLUSTERS} clusters, got {len(data['clusters'])}"
            )
        clusters = _each("clusters", data["clusters"], lambda entry: _read_cluster(entry, base))
        values["clusters"] = tuple(clusters)
    if isinstance(data.get("links"), list):
        values["links"], egress = _read_links(data["links"], [cluster.name for cluster in clusters])
        if clusters and egress is not None:
            values["clusters"] = tuple(
                cluster.model_copy(update={"egress_bytes_per_s": cluster.egress_bytes_per_s or egress})
                for cluster in clusters
            )
    return values


def _read_links(entries: Sequence[Any], names: Sequence[str]) -> tuple[tuple[Link, ...], float | None]:
    """The links between these clusters, and the bytes per second out of each if `between: all` says them."""
    read = _each("links", entries, lambda entry: () if is_for_all(entry) else read_entry(entry))
    links = [(f"links[{index}]", link) for index, entry in enumerate(read) for link in entry]
    for_all, egress = [index for index, entry in enumerate(entries) if is_for_all(entry)], None
    if len(for_all) > 1:
        raise FieldError(f"links[{for_all[1]}].between", f"all was given before, in links[{for_all[0]}]")
    for index in for_all:
        try:
            like, egress = read_for_all(entries[index])
        except FieldError as error:
            raise inside(f"links[{index}]", error) from None
        given = {(link.source, link.target) for _, link in links}
        links += [
            (f"links[{index}]", like.model_copy(update={"source": source, "target": target}))
            for source, target in itertools.permutations(names, 2)
            if (source, target) not in given
        ]
    if names and len({*names}) == len(names):
        check_pairs(names, ((place, link.source, link.target) for place, link in links))
    return tuple(link for _, link in links), egress


def _each(field: str, entries: Sequence[object], read: Callable[[object], _T]) -> list[_T]:
    found = []
    for index, entry in enumerate(entries):
        try:
            found.append(read(entry))
        except FieldError as error:
            raise inside(f"{field}[{index}]", error) from None
    return found


def _read_cluster(entry: object, base: Path) -> Cluster:
    """The cluster that an entry of a topology says.

    Args:
        entry: as parsed from YAML.
        base: folder that a relative `hostfile` is looked up in.

    Raises:
        FieldError: it says none.
    """
    if not isinstance(entry, Mapping):
        return Cluster.read(entry)
    given = [field for field in ("processes", "hosts", "hostfile") if entry.get(field) is not None]
    if len(given) > 1:
        raise FieldError(
            given[1], f"expected only one of processes, hosts, hostfile, got {' and '.join(given)}"
        )
    if entry.get("hosts") == []:
        raise FieldError("hosts", "expected at least 1 entry, got 0")
    if entry.get("address") == "":
        raise FieldError("address", "expected a host name or address, got ''")
    form = {field: value for field, value in entry.items() if field != "hostfile"}
    return Cluster.read(form, **({"hosts": _hosts(entry["hostfile"], base)} if "hostfile" in given else {}))


def _hosts(path: object, base: Path) -> tuple[Host, ...]:
    if not isinstance(path, str) or not path:
        raise FieldError("hostfile", f"expected the path of a hostfile, got {path!r}")
    try:
        return read_hostfile(base / Path(path).expanduser())
    except HostfileError as error:
        raise FieldError("hostfile", str(error)) from None
