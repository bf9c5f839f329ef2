"""Compares predicted and measured step times and traffic across links, sync strategies and placements.

The planner gets only what is known before training: the model, the configured links, the compute time on unlimited
links, and the cost of a message on an idle machine. `--links relay` delays real packets between network namespaces
(needs root); with `--links tbf`, the kernel also enforces the bandwidth.

Routing is uniformly random, as the planner assumes. Results are medians over sync intervals. The benchmark waits for
idle cores, retries, and reports the remaining background load. It does not cover GPUs, packet loss or asynchronous
strategies.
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
"""A setting is compute-bound if compute takes at least this fraction of its step."""


@contextlib.contextmanager
def links_of(setting: Setting, kind: str) -> Iterator[Network | None]:
    """Create the network namespaces for a setting, or yield None for emulated links."""
    if kind == "emulated":
        yield None
        return
    topology = setting.topology()
    if kind == "tbf" and len(topology.names) > 2:
        raise ValueError(f"{setting.name}: a token bucket limits only one link out of a cluster; use relay")
    hops = {
        (topology.index(link.source), topology.index(link.target)): Hop(
            link.bandwidth_bytes_per_s, link.one_way_s, link.jitter_s
        )
        for link in topology.links
    }
    with network(len(topology.names), hops, buckets=kind == "tbf") as result:
        yield result


@contextlib.contextmanager
def fast_links(clusters: int, kind: str) -> Iterator[Network | None]:
    """Create a network without limits or delays, or yield None for emulated links."""
    if kind == "emulated":
        yield None
        return
    with network(
        clusters, {pair: Hop(math.inf, 0.0) for pair in itertools.permutations(range(clusters), 2)}
    ) as result:
        yield result


class Inputs:
    """Measures and caches the planner's inputs: compute time per workload and message cost per fleet."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._compute: dict[tuple[Workload, str], tuple[Compute, float]] = {}
        self._messages: dict[tuple[int, ...], tuple[Messages, float]] = {}

    def of(self, setting: Setting) -> tuple[Compute, Messages, float]:
        """Return a setting's compute time, message cost, and the background CPU load during their measurement."""
        work, key = setting.workload, (setting.workload, setting.exchange)
        if work.sizes not in self._messages:
            with fast_links(work.clusters, self._kind) as result:
                self._messages[work.sizes] = predicted_runs.measure_messages(work.sizes, result)
            say(f"predicted: {self._messages[work.sizes]}")
        if key not in self._compute:
            self._compute[key] = predicted_runs.measure_compute(*key)
            say(f"predicted: {self._compute[key]} for {work}, {setting.exchange}")
        (compute, compute_load), (messages, message_load) = self._compute[key], self._messages[work.sizes]
        return compute, messages, max(compute_load, message_load)


def measure(settings: Sequence[Setting], kind: str) -> list[dict[str, Any]]:
    """Measure each setting and return one row for each."""
    inputs, rows = Inputs(kind), []
    for setting in settings:
        compute, messages, disturbed = inputs.of(setting)
        with links_of(setting, kind) as result:
            measured = predicted_runs.measure(setting, result)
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
    """Join values with spaces for a CSV cell."""
    return " ".join(map(str, values))


def predict(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return the predicted step time and traffic of a measured row, with their relative errors."""
    from moe_fragment import planning

    setting = {setting.name: setting for setting in SETTINGS}[row["setting"]]
    compute = Compute(tuple(map(float, row["compute_s"].split())))
    messages = Messages(*(float(row[name]) for name in Messages.__annotations__))
    result = planning.predict(
        setting.workload.job(), fleet_of(setting, compute, messages), setting.candidate()
    )
    measured = {
        tuple(map(int, pair.split(">"))): float(size)
        for pair, _, size in (cell.partition(":") for cell in row["bytes"].split())
    }
    return {
        "predicted_s": result.step_s,
        "error": result.step_s / float(row["step_s"]) - 1,
        "predicted_bytes": spaced(f"{i}>{j}:{result.wan_bytes[i, j]:.1f}" for i, j in sorted(measured)),
        "bytes_error": max(
            (result.wan_bytes[pair] / size - 1 for pair, size in measured.items()), key=abs, default=0.0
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
    """Return the fraction of a measured step that the slowest cluster spends computing."""
    return max(map(float, str(row["compute_s"]).split())) / float(row["step_s"])


def render(rows: Sequence[Mapping[str, Any]]) -> str:
    """Format the results as a table, followed by the median and worst errors."""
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
    text += f"\n\n{len(shown)} settings, {bound} of them compute-bound"
    for links in sorted({row["links"] for row in rows if "error" in row}):
        own = [row for row in rows if row["links"] == links]
        text += f"\n{links}: " + ", ".join(
            f"{what} median {statistics.median(abs(row[key]) for row in own):.1%}, worst "
            f"{max((row[key] for row in own), key=abs):+.1%}"
            for what, key in (("step", "error"), ("bytes", "bytes_error"))
        )
    return text


def main() -> None:
    parser = fleet.command_line(
        "predicted",
        __doc__,
        """  computed      compute time of the slowest cluster, as a fraction of the step
  others        highest background CPU load during the measurements
  error         predicted / measured - 1
  kB a step     measured traffic of all clusters, including headers and commit votes
  bytes error   largest traffic error of any link""",
    )
    parser.add_argument(
        "--links",
        nargs="+",
        choices=LINKS,
        default=["emulated"],
        help="how links are delayed: in-process (default), by a relay, or by a relay and tc tbf",
    )
    parser.add_argument(
        "--settings", nargs="+", choices=LINKS["emulated"], metavar="NAME", help="settings to run"
    )
    parser.add_argument(
        "--again", action="store_true", help="recompute predictions for the measurements in --csv"
    )
    parser.add_argument("--measure-only", action="store_true", help="skip the predictions")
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
