"""The topology of a fleet: its clusters, the links between them, and the coordinator's address.

Quantities have units in YAML and are stored in bytes and seconds. Clusters may differ in size and hardware. `Cluster`
and `Link` document all fields. For example:

    clusters:
      - {name: alpha, accelerator: h100, hosts: [{host: node1, slots: 8}]}  # or hostfile: alpha.hosts
      - {name: beta, processes: 2, bandwidth: 400 Gbit/s, latency: {rtt: 20 us}}
    links:
      - between: [alpha, beta]  # or `from` and `to` for one direction, or `between: all` as a default
        bandwidth: 5 Gbit/s     # per direction
        rtt: 30 ms              # or one_way: 15 ms, or distance: 3000 km
    coordinator: node1:29400
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import Field, ValidationError, model_validator

from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError, Count, FieldError, Section, explain, load_yaml
from moe_fragment.shipped import find
from moe_fragment.topology.address import check_address
from moe_fragment.topology.cluster import Cluster, Host
from moe_fragment.topology.hostfile import HostfileError, read_hostfile
from moe_fragment.topology.link import Link, check_pairs, is_for_all, read_entry, read_for_all
from moe_fragment.topology.quantities import prefix_error

MAX_CLUSTERS = 256
"""Maximum number of clusters in a topology file; the number of links grows quadratically."""


class TopologyError(ConfigError):
    """A topology that cannot be used; the message names the file, the field and what was expected."""


class Topology(Section):
    """The clusters of a fleet and their links. Build it with ``load``, or from ``Cluster`` and ``Link`` objects."""

    clusters: tuple[Cluster, ...] = Field(min_length=1)
    """The fleet's clusters. Their order defines the cluster indices used everywhere else."""
    links: tuple[Link, ...] = ()
    """One link per ordered pair of clusters, sorted by source and target."""
    rails: Count | None = None
    """Number of parallel paths between clusters, each with one gateway rank per cluster. Default: the size of the
    smallest cluster."""
    coordinator: str | None = None
    """``host:port`` of the coordinator; None starts one together with the fleet."""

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
        """Load a YAML file, or a built-in topology by name. A ``hostfile`` path is relative to that file.

        Raises:
            TopologyError: the file is missing or invalid.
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
        """Build a topology from parsed YAML, raising `TopologyError` if it is invalid.

        Args:
            data: the mapping, with quantities as strings that include units.
            where: file name to use in errors.
            within: dotted path of the topology inside that file, for errors; empty if it is the whole file.
            base: directory for a relative ``hostfile``; defaults to the working directory.
        """
        try:
            return cls.model_validate(_read(data, base or Path()))
        except ValidationError as error:
            raise TopologyError(explain(error, where, within)) from None
        except FieldError as error:
            field = f"{within}.{error.field}" if within else error.field
            raise TopologyError(f"{where}: {field}: {error.message}") from None

    def to_dict(self) -> dict[str, Any]:
        """Return a YAML mapping with hostfiles inlined, from which ``from_dict`` rebuilds an equal topology."""
        links = {(link.source, link.target): link for link in self.links}
        entries = []
        for link in self.links:
            endpoints = link.source, link.target
            if links.pop(endpoints, None) is None:
                continue
            form = link.write()
            del form["source"], form["target"]
            back = links.get((link.target, link.source))
            if back == link.model_copy(update={"source": link.target, "target": link.source}):
                del links[link.target, link.source]
                entries.append({"between": [*endpoints], **form})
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
        """Return the index of the cluster called ``name``."""
        if name not in self.names:
            raise TopologyError(f"unknown cluster '{name}', expected one of {', '.join(self.names)}")
        return self.names.index(name)

    @property
    def sizes(self) -> tuple[int, ...]:
        """Number of ranks in each cluster."""
        return tuple(cluster.size for cluster in self.clusters)

    @property
    def world_size(self) -> int:
        """Total number of ranks in the fleet."""
        return sum(self.sizes)

    @property
    def num_rails(self) -> int:
        """Number of parallel paths between clusters: ``rails`` if set, otherwise the size of the smallest cluster."""
        return self.rails or min(self.sizes)

    @property
    def has_accelerators(self) -> bool:
        """Whether any cluster trains on something other than CPUs."""
        return any(cluster.accelerator != "cpu" for cluster in self.clusters)

    @property
    def is_local(self) -> bool:
        """Whether the whole fleet runs on the machine that launches it."""
        return all(cluster.is_local for cluster in self.clusters)

    def address(self, index: int) -> str:
        """Return the address at which other clusters reach cluster `index`.

        An empty string means that the address must be discovered at run time.
        """
        cluster = self.clusters[index]
        return "" if cluster.address == "localhost" and not self.is_local else cluster.address

    def near(self, name: str) -> tuple[int, ...]:
        """Return all cluster indices sorted by round-trip time from cluster ``name``, starting with itself."""

        def round_trip_s(other: str) -> float:
            if other == name:
                return -1.0
            return self.link(name, other).one_way_s + self.link(other, name).one_way_s

        self.index(name)
        return tuple(sorted(range(len(self.names)), key=lambda index: round_trip_s(self.names[index])))

    def only(self, names: Collection[str]) -> Topology:
        """Return the topology restricted to the named clusters, in their original order.

        The number of rails is capped at the number of ranks in the smallest remaining cluster.
        """
        chosen = tuple(cluster for cluster in self.clusters if cluster.name in names)
        return Topology(
            clusters=chosen,
            links=tuple(link for link in self.links if link.source in names and link.target in names),
            rails=self.rails and min(self.rails, *(cluster.size for cluster in chosen)),
            coordinator=self.coordinator,
        )

    def link(self, source: str, target: str) -> Link:
        """Return the directed link from the cluster named ``source`` to the one named ``target``."""
        source_index, target_index = self.index(source), self.index(target)
        if source_index == target_index:
            raise TopologyError(f"there is no link from '{source}' to itself")
        # Sorted by source and target with the diagonal left out.
        return self.links[source_index * (len(self.names) - 1) + target_index - (target_index > source_index)]


def _read(data: Any, base: Path) -> Any:
    """Convert parsed YAML to `Topology` arguments. Values of the wrong type are left for pydantic to reject."""
    if not isinstance(data, Mapping):
        return data
    values, clusters = dict(data), []
    if isinstance(data.get("clusters"), list):
        if len(data["clusters"]) > MAX_CLUSTERS:
            raise FieldError(
                "clusters", f"expected at most {MAX_CLUSTERS} clusters, got {len(data['clusters'])}"
            )
        clusters = _read_entries("clusters", data["clusters"], lambda entry: _read_cluster(entry, base))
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
    """Parse the `links` section of a topology file into (directed links, egress bandwidth).

    An entry with `between: all` is the default for cluster pairs without their own entry. It may also set the egress
    bandwidth, which limits each cluster's total outgoing traffic. Otherwise the egress bandwidth is None.
    """
    read = _read_entries("links", entries, lambda entry: () if is_for_all(entry) else read_entry(entry))
    links = [(f"links[{index}]", link) for index, entry in enumerate(read) for link in entry]
    for_all, egress = [index for index, entry in enumerate(entries) if is_for_all(entry)], None
    if len(for_all) > 1:
        raise FieldError(
            f"links[{for_all[1]}].between",
            f"`between: all` is already used in links[{for_all[0]}]; remove one",
        )
    for index in for_all:
        try:
            template, egress = read_for_all(entries[index])
        except FieldError as error:
            raise prefix_error(f"links[{index}]", error) from None
        given = {(link.source, link.target) for _, link in links}
        links += [
            (f"links[{index}]", template.model_copy(update={"source": source, "target": target}))
            for source, target in itertools.permutations(names, 2)
            if (source, target) not in given
        ]
    if names and len({*names}) == len(names):
        check_pairs(names, ((place, link.source, link.target) for place, link in links))
    return tuple(link for _, link in links), egress


def _read_entries[T](field: str, entries: Sequence[object], read: Callable[[object], T]) -> list[T]:
    parsed = []
    for index, entry in enumerate(entries):
        try:
            parsed.append(read(entry))
        except FieldError as error:
            raise prefix_error(f"{field}[{index}]", error) from None
    return parsed


def _read_cluster(entry: object, base: Path) -> Cluster:
    """Parse a YAML cluster entry, resolving a relative `hostfile` against `base`."""
    if not isinstance(entry, Mapping):
        return Cluster.read(entry)
    given = [field for field in ("processes", "hosts", "hostfile") if entry.get(field) is not None]
    if len(given) > 1:
        raise FieldError(
            given[1], f"expected only one of processes, hosts, hostfile, got {join_names(given)}"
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
