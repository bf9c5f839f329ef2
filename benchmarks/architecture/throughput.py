"""Time whole steps with their sync over really delayed links (needs root), and compare them with the planner's.

The links are scaled from the 60B recipe of the tutorial, on four sites of 8 H100s with 10 Gbit/s and 30 ms. There, as
here, the tokens of latent dispatch occupy a link for 45 % of the compute time, an int8 trunk gradient has about a tenth
of their bytes, and the round trips of all exchanges add up to a fifth of the compute time.

Each cluster has one rank, and routing is uniform. The methods take turns, and each is timed over whole sync intervals.
The planner gets the model, the links, the cost of a message, and the compute time on unlimited links.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterator, Mapping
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
from moe_fragment.settings.sync import SyncConfig

TRANSFER_PER_COMPUTE = 0.45
ROUND_TRIPS_PER_COMPUTE = 0.2
SEQUENCES = 256
"""Per cluster and step. This sets the ratio of the tokens' bytes to the gradient's."""
MICRO_BATCHES = 8
EVERY = 30
TURNS = 5
_EXCHANGES_PER_LAYER = 4
_WARM_UP = 2
_INT8 = {"codec": "int8", "requantize": True}
_DILOCO = {"strategy": "diloco", "every": EVERY, "codec": "int8"}


@dataclass(frozen=True)
class Method:
    """A model of `MODELS`, its `sync` section, and how it reaches its experts."""

    model: str
    sync: Mapping[str, Any]
    exchange: str = "tokens"


BASELINE = "latent dispatch, DiLoCo"
METHODS = {
    "replicated, DiLoCo": Method("plain", _DILOCO, exchange="local"),
    BASELINE: Method("latent", _DILOCO),
    "latent dispatch, int8 gradients": Method("latent", _INT8),
    "latent dispatch, int8 gradients in buckets": Method("latent", _INT8 | {"overlap_grad_reduce": True}),
    "latent dispatch, fp32 gradients": Method("latent", {}),
    "plain dispatch, int8 gradients": Method("plain", _INT8),
}
COLUMNS = {
    "clusters": "{clusters}",
    "link": "{bandwidth}, {rtt}",
    "method": "{method}",
    "tokens, MB": "{token_mb:.2f}",
    "sync, MB": "{sync_mb:.2f}",
    "step, s": "{step_s:.2f}",
    "relative throughput": "{relative:.2f}",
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
        interleave=4 if is_pinned else 1,
    )
    return Setting(
        name=name,
        workload=workload,
        bandwidth="1 Tbit/s",
        rtt="0 ms",
        sync=method.sync,
        exchange=method.exchange,
    )


def scaled_link(baseline: Setting, compute_s: float) -> dict[str, str]:
    """Return the `bandwidth` and the `rtt` of the scaled links."""
    work = baseline.workload
    shape = work.job().model
    per_token = dispatch_bytes(shape, clusters=work.clusters, quantization="int8")
    per_link = work.tokens(0) * per_token / (work.clusters - 1)
    exchanges = _EXCHANGES_PER_LAYER * len(shape.moe_layers) * work.micro_batches
    return {
        "bandwidth": f"{8e-6 * per_link / (TRANSFER_PER_COMPUTE * compute_s):.1f} Mbit/s",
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


def measure(clusters: int) -> Iterator[dict[str, Any]]:
    """Yield a row for each method."""
    inputs = Inputs("relay")
    baseline = setting_of(BASELINE, clusters)
    link = scaled_link(baseline, max(inputs.of(baseline)[0].step_s))
    settings = [replace(setting_of(name, clusters), **link) for name in METHODS]
    predictions = [
        planning.predict(each.workload.job(), fleet_of(each, *inputs.of(each)[:2]), each.candidate())
        for each in settings
    ]
    results = run_turns(settings)
    times_s = {
        setting.name: statistics.mean(map(_duration_s, turns)) / _steps(setting)
        for setting, turns in zip(settings, results, strict=True)
    }
    for setting, turns, prediction in zip(settings, results, predictions, strict=True):
        step_s = times_s[setting.name]
        yield link | {
            "clusters": clusters,
            "method": setting.name,
            "token_mb": megabytes(turns, ("dispatch", "combine")) / _steps(setting),
            "sync_mb": megabytes(turns, ("trunk",)) / _steps(setting),
            "step_s": step_s,
            "relative": times_s[BASELINE] / step_s,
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
    options = parser.parse_args()
    rows = [row for clusters in options.clusters for row in measure(clusters)]
    fleet.answer("throughput", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
