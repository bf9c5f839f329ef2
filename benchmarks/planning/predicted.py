"""Predicted against measured: seconds and WAN bytes per step over settings of speed, latency, strategy and placement.

The planner is given what a person can know before training: the model, the links as they are set, how long a rank
computes where links are no obstacle, and what an exchange costs when nothing computes (both measured once, not per
setting). Then each setting trains for some periods of its strategy, and the two are compared. `--links relay` runs
some of the settings with each cluster in a network namespace of its own, behind links that really delay packets (needs
root); under `--links tbf` the kernel's token bucket holds their rate, and the relay only delays.

Tokens are routed at random, evenly, as the planner takes them to be. Measured figures are medians over periods. All
ranks share this machine's cores, which other jobs must leave alone: it waits for them to end, tries again, and says
what share of the cores they took all the same. Not here: accelerators, loss, asynchronous strategies.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks import fleet
from benchmarks.fleet import say
from benchmarks.planning import predicted_runs
from benchmarks.planning.predicted_settings import (
    BUCKETED,
    RELAYED,
    SETTINGS,
    Compute,
    Messages,
    Setting,
    Workload,
    fleet_of,
)
from benchmarks.relay import Hop, Network, network

DATA = fleet.ROOT / "docs" / "data" / "predicted.csv"
LINKS = {"emulated": tuple(setting.name for setting in SETTINGS), "relay": RELAYED, "tbf": BUCKETED}
"""Kinds of links, and the settings that are run on them."""
COMPUTE_BOUND = 0.6
"""Share of a step that computing takes."""


# -- measuring -------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def links_of(setting: Setting, kind: str) -> Iterator[Network | None]:
    """The network of a setting, or None for emulated links.

    Raises:
        ValueError: a token bucket for more than two clusters, whose links would share it.
    """
    if kind == "emulated":
        yield None
        return
    topology = setting.topology()
    if kind == "tbf" and len(topology.names) > 2:
        raise ValueError(f"{setting.name}: a token bucket holds one link out of a cluster")
    hops = {
        (topology.index(link.source), topology.index(link.target)): Hop(
            link.bandwidth_bytes_per_s, link.one_way_s, link.jitter_s
        )
        for link in topology.links
    }
    with network(len(topology.names), hops, buckets=kind == "tbf") as found:
        yield found


@contextlib.contextmanager
def fast_links(clusters: int, kind: str) -> Iterator[Network | None]:
    """A network that delays nothing, or None for emulated links."""
    if kind == "emulated":
        yield None
        return
    with network(
        clusters, {pair: Hop(math.inf, 0.0) for pair in itertools.permutations(range(clusters), 2)}
    ) as found:
        yield found


class Inputs:
    """What is measured once: per workload, and per fleet."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._compute: dict[tuple[Workload, str], tuple[Compute, float]] = {}
        self._messages: dict[tuple[int, ...], tuple[Messages, float]] = {}

    def of(self, setting: Setting) -> tuple[Compute, Messages, float]:
        """What was measured for a setting, when first asked for; and the share of the cores that other jobs took."""
        work, key = setting.workload, (setting.workload, setting.exchange)
        if work.sizes not in self._messages:
            with fast_links(work.clusters, self._kind) as found:
                self._messages[work.sizes] = predicted_runs.measure_messages(work.sizes, found)
            say(f"predicted: {self._messages[work.sizes]}")
        if key not in self._compute:
            self._compute[key] = predicted_runs.measure_compute(*key)
            say(f"predicted: {self._compute[key]} for {work}, {setting.exchange}")
        (compute, during), (messages, meanwhile) = self._compute[key], self._messages[work.sizes]
        return compute, messages, max(during, meanwhile)


def measure(settings: Sequence[Setting], kind: str) -> list[dict[str, Any]]:
    """A row per setting, without predictions."""
    inputs, rows = Inputs(kind), []
    for setting in settings:
        compute, messages, disturbed = inputs.of(setting)
        with links_of(setting, kind) as found:
            measured = predicted_runs.measure(setting, found)
        work, sent = setting.workload, measured["sent"]
        pairs: dict[tuple[int, int], float] = {}
        channels: dict[str, float] = {}
        for (i, j, channel), size in sent.items():
            pairs[i, j] = pairs.get((i, j), 0.0) + size
            channels[channel] = channels.get(channel, 0.0) + size
        rows.append(
            {
                "links": kind,
                "setting": setting.name,
                "model": work.model,
                "ranks": spaced(work.sizes),
                "sequences": spaced(work.batches),
                "pinned": spaced(work.pinned),
                "replicated": work.replicated,
                "bandwidth": setting.bandwidth,
                "rtt": setting.rtt,
                "jitter": setting.jitter,
                "strategy": setting.candidate().strategy,
                "every": setting.every,
                "exchange": setting.exchange,
                "compute_s": spaced(compute.step_s),
                **{name: getattr(messages, name) for name in Messages.__annotations__},
                "step_s": measured["step_s"],
                "wan_wait_s": measured["wan_wait_s"],
                "others": max(disturbed, measured["others"]),
                "bytes": spaced(f"{i}>{j}:{size:.1f}" for (i, j), size in sorted(pairs.items())),
                "channels": spaced(f"{name}:{size:.1f}" for name, size in sorted(channels.items())),
            }
        )
        say(f"predicted: {setting.name}: {measured['step_s']:.4f} s, others {measured['others']:.0%}")
    return rows


def spaced(values: Any) -> str:
    """One cell of a table."""
    return " ".join(map(str, values))


# -- predicting ------------------------------------------------------------------------------------------------------


def predict(row: Mapping[str, Any]) -> dict[str, Any]:
    """What the planner says to a measured row, and how far off it is.

    Raises:
        KeyError: the row is of a setting that is no longer there.
    """
    from moe_fragment import planning

    setting = {setting.name: setting for setting in SETTINGS}[row["setting"]]
    compute = Compute(tuple(map(float, row["compute_s"].split())))
    messages = Messages(*(float(row[name]) for name in Messages.__annotations__))
    found = planning.predict(
        setting.workload.job(), fleet_of(setting, compute, messages), setting.candidate()
    )
    measured = {
        tuple(map(int, pair.split(">"))): float(size)
        for pair, _, size in (cell.partition(":") for cell in row["bytes"].split())
    }
    return {
        "predicted_s": found.step_s,
        "error": found.step_s / float(row["step_s"]) - 1,
        "predicted_bytes": spaced(f"{i}>{j}:{found.wan_bytes[i, j]:.1f}" for i, j in sorted(measured)),
        "bytes_error": max(
            (found.wan_bytes[pair] / size - 1 for pair, size in measured.items()), key=abs, default=0.0
        ),
    }


COLUMNS = {
    "links": "{links}",
    "setting": "{setting}",
    "bandwidth": "{bandwidth}",
    "rtt": "{rtt}",
    "computed, share": "{share:.0%}",
    "others": "{others:.0%}",
    "measured, ms": "{step_ms:.1f}",
    "predicted, ms": "{predicted_ms:.1f}",
    "**error**": "**{error:+.1%}**",
    "kB a step": "{kb:,.0f}",
    "**bytes error**": "**{bytes_error:+.1%}**",
}


def share(row: Mapping[str, Any]) -> float:
    """Part of a measured step that the slowest cluster computes."""
    return max(map(float, str(row["compute_s"]).split())) / float(row["step_s"])


def render(rows: Sequence[Mapping[str, Any]]) -> str:
    """The table for people, with medians and the worst below."""
    shown = [
        {
            **row,
            "share": share(row),
            "others": float(row["others"]),
            "step_ms": 1e3 * float(row["step_s"]),
            "predicted_ms": 1e3 * row.get("predicted_s", math.nan),
            "error": row.get("error", math.nan),
            "bytes_error": row.get("bytes_error", math.nan),
            "kb": sum(float(cell.partition(":")[2]) for cell in row["bytes"].split()) / 1e3,
        }
        for row in rows
    ]
    text = fleet.table(COLUMNS, shown)
    bound = sum(row["share"] >= COMPUTE_BOUND for row in shown)
    text += f"\n\n{len(shown)} settings, {bound} of them bound by computing"
    for links in sorted({row["links"] for row in rows if "error" in row}):
        own = [row for row in rows if row["links"] == links]
        text += f"\n{links}: " + ", ".join(
            f"{what} median {statistics.median(abs(row[key]) for row in own):.1%}, worst "
            f"{max((row[key] for row in own), key=abs):+.1%}"
            for what, key in (("step", "error"), ("bytes", "bytes_error"))
        )
    return text


def main() -> None:
    """Command line."""
    parser = fleet.command_line(
        "predicted",
        __doc__,
        """  computed      what the slowest cluster computes on fast links, of the measured step
  others        share of the cores that other jobs took, in the worst of its measurements
  error         predicted over measured, less one
  kB a step     measured, all clusters together, frames and verdicts included
  bytes error   of the pair of clusters that is furthest off""",
    )
    parser.add_argument(
        "--links",
        nargs="+",
        choices=LINKS,
        default=["emulated"],
        help="held back in process, by a relay between namespaces, or by it and the kernel (emulated)",
    )
    parser.add_argument("--settings", nargs="+", choices=LINKS["emulated"], metavar="NAME", help="only these")
    parser.add_argument("--again", action="store_true", help="predict the measured rows of --csv anew")
    parser.add_argument("--measure-only", action="store_true", help="predict nothing")
    parser.add_argument("--csv", type=Path, default=DATA, help=f"results ({DATA.relative_to(fleet.ROOT)})")
    options = parser.parse_args()
    if options.again:
        rows = fleet.read_rows(options.csv)
    else:
        rows = []
        for kind in options.links:
            chosen = options.settings or LINKS[kind]
            rows += measure([setting for setting in SETTINGS if setting.name in chosen], kind)
    if not options.measure_only:
        rows = [row | predict(row) for row in rows]
    fleet.write_rows(options.csv, rows)
    fleet.answer("predicted", {"rows": rows}, render(rows), as_json=options.json)


if __name__ == "__main__":
    main()
