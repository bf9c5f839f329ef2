"""Time whole steps with their sync over really delayed links (needs root), and compare them with the planner's.

The links are scaled so that the tokens and the int8 gradient of a step occupy each of them for a multiple of the
compute time. The round trips of all exchanges add up to a fifth of it, as for the 60B recipe of the tutorial at 30 ms.
Compute is the step of the model with a shortcut on unlimited links.

Each cluster has one rank, and routing is uniform. The methods take turns, and each is timed over whole sync intervals.
The planner gets the model, the links, the cost of a message, and each method's compute time on unlimited links.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from benchmarks import fleet
from benchmarks.fleet import Wiring, say
from benchmarks.planning import predicted_runs
from benchmarks.planning.dispatch_bytes import dispatch_bytes
from benchmarks.planning.predicted import Inputs, links_of
from benchmarks.planning.predicted_models import MODELS
from benchmarks.planning.predicted_settings import Setting, Workload, fleet_of
from moe_fragment import planning
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.settings.sync import SyncConfig

TRANSFERS_PER_COMPUTE = (0.5, 0.9, 1.5)
ROUND_TRIPS_PER_COMPUTE = 0.2
SEQUENCES = 128
"""Per cluster and step. This sets the ratio of the tokens' bytes to the gradient's."""
MICRO_BATCHES = 8
EVERY = 10
TURNS = 5
_EXCHANGES_PER_LAYER = 4
_WARM_UP = 2
_INT8 = {"codec": "int8", "requantize": True, "overlap_grad_reduce": True}
_DILOCO = {"strategy": "diloco", "every": EVERY, "codec": "int8"}


@dataclass(frozen=True)
class Method:
    """A model of `MODELS`, its `sync` section, and how it reaches its experts."""

    model: str
    sync: Mapping[str, Any]
    exchange: str = "tokens"
    interleave: int = 1
    overlap_forward_backward: bool = False


REPLICATED = "replicated, DiLoCo"
SHORTCUT = "shortcut"
METHODS = {
    REPLICATED: Method("plain", _DILOCO, exchange="local"),
    "no overlap": Method("latent", _INT8),
    "interleaving": Method("latent", _INT8, interleave=3),
    "passes overlapped": Method("latent", _INT8, overlap_forward_backward=True),
    SHORTCUT: Method("shortcut", _INT8),
    "shortcut, passes overlapped": Method("shortcut", _INT8, overlap_forward_backward=True),
}
COLUMNS = {
    "clusters": "{clusters}",
    "transfer / compute": "{transfer:g}",
    "link": "{bandwidth}, {rtt}",
    "method": "{method}",
    "tokens, MB": "{token_mb:.2f}",
    "sync, MB": "{sync_mb:.2f}",
    "step, s": "{step_s:.2f}",
    "step / max(compute, transfer)": "{over_bound:.2f}",
    "planner's error": "{error:+.0%}",
}


def setting_of(name: str, clusters: int) -> Setting:
    """Return a method's setting on unlimited links."""
    method = METHODS[name]
    is_pinned = method.exchange == "tokens"
    workload = Workload(
        model=method.model,
        sizes=(1,) * clusters,
        batches=(SEQUENCES,) * clusters,
        pinned=(MODELS[method.model].experts // clusters if is_pinned else 0,) * clusters,
        micro_batches=MICRO_BATCHES,
        dispatch_quantization="int8" if is_pinned else "none",
        interleave=method.interleave,
        overlap_forward_backward=method.overlap_forward_backward,
    )
    return Setting(
        name=name,
        workload=workload,
        bandwidth="1 Tbit/s",
        rtt="0 ms",
        sync=method.sync,
        exchange=method.exchange,
    )


def scaled_link(baseline: Setting, compute_s: float, transfer_per_compute: float) -> dict[str, str]:
    """Return the `bandwidth` and the `rtt` of the scaled links."""
    work = baseline.workload
    shape = work.job().model
    per_token = dispatch_bytes(shape, clusters=work.clusters, quantization="int8")
    gradient_bytes = 2 * count(shape).trunk / work.clusters  # One byte each, reduced and then gathered.
    per_link = work.tokens(0) * per_token / (work.clusters - 1) + gradient_bytes
    exchanges = _EXCHANGES_PER_LAYER * len(shape.moe_layers) * work.micro_batches
    return {
        "bandwidth": f"{8e-6 * per_link / (transfer_per_compute * compute_s):.1f} Mbit/s",
        "rtt": f"{1e3 * ROUND_TRIPS_PER_COMPUTE * compute_s / exchanges:.0f} ms",
    }


def run_turns(settings: list[Setting], links: str = "relay") -> list[list[list[dict[str, Any]]]]:
    """Return the ranks' results by setting and turn. The settings must have the same links."""
    results: list[list[list[dict[str, Any]]]] = [[] for _ in settings]
    with links_of(settings[0], links) as network:
        wirings = [
            Wiring(
                sizes=setting.workload.sizes,
                network=network,
                side=SyncConfig.model_validate(setting.sync).needs_side_rail,
            )
            for setting in settings
        ]
        with fleet.start(*wirings) as groups:
            for setting, group in zip(settings, groups, strict=True):
                group.run(predicted_runs.build, setting.workload, setting.sync, setting.exchange)
                # The warm-up ends with an outer step.
                group.run(predicted_runs.steps, setting.workload, EVERY - _WARM_UP, _WARM_UP, 0)
            for turn, (setting, group, turns) in itertools.product(
                range(TURNS), zip(settings, groups, results, strict=True)
            ):
                turns.append(group.run(predicted_runs.steps, setting.workload, EVERY, _steps(setting), turn))
                say(f"{setting.name}: turn {turn + 1} of {TURNS}")
    return results


def _steps(setting: Setting) -> int:
    """Return the steps per turn. All turns together are one sync interval of DiLoCo."""
    return max(1, setting.every // TURNS)


def measure(
    clusters: int, transfer_per_compute: float, names: Sequence[str], inputs: Inputs
) -> Iterator[dict[str, Any]]:
    """Yield a row for each method."""
    baseline = setting_of(SHORTCUT, clusters)
    compute_s = max(inputs.of(baseline)[0].step_s)
    link = scaled_link(baseline, compute_s, transfer_per_compute)
    settings = [replace(setting_of(name, clusters), **link) for name in names]
    predictions = [
        planning.predict(each.workload.job(), fleet_of(each, *inputs.of(each)[:2]), each.candidate())
        for each in settings
    ]
    results = run_turns(settings)
    for setting, turns, prediction in zip(settings, results, predictions, strict=True):
        step_s = statistics.mean(map(_duration_s, turns)) / _steps(setting)
        yield link | {
            "clusters": clusters,
            "transfer": transfer_per_compute,
            "method": setting.name,
            "token_mb": megabytes(turns, ("dispatch", "combine")) / _steps(setting),
            "sync_mb": megabytes(turns, ("trunk",)) / _steps(setting),
            "step_s": step_s,
            "over_bound": step_s / (compute_s * max(1.0, transfer_per_compute)),
            "error": prediction.step_s / step_s - 1,
        }


def _duration_s(ranks: list[dict[str, Any]]) -> float:
    return float(max(rank["ends"][-1] - rank["ends"][0] for rank in ranks))


def megabytes(turns: list[list[dict[str, Any]]], channels: tuple[str, ...]) -> float:
    """Return what the first cluster sends to the second per turn."""
    return 1e-6 * statistics.mean(
        sum(ranks[0]["sent"].get((1, channel), 0) for channel in channels) for ranks in turns
    )


def main() -> None:
    parser = fleet.command_line("throughput", __doc__)
    parser.add_argument("--clusters", nargs="+", type=int, choices=[2, 4], default=[2, 4])
    parser.add_argument("--transfers", nargs="+", type=float, default=TRANSFERS_PER_COMPUTE, metavar="RATIO")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=[*METHODS], metavar="NAME")
    options = parser.parse_args()
    inputs = Inputs("relay")
    rows = []
    for clusters, transfer in itertools.product(options.clusters, options.transfers):
        for row in measure(clusters, transfer, options.methods, inputs):
            rows.append(row)
            say(str(row))
    fleet.answer("throughput", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
