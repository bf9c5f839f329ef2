"""Predicts the cost of token dispatch for Qwen3-30B-A3B on two clusters of 64 H100s.

Step times are relative to the best plan with local routing. `--measure` validates them on two local ranks with a small
model and no trunk sync. The emulated link is scaled to the same ratios of transfer time and latency to compute.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from benchmarks import fleet
from benchmarks.planning import predicted_runs
from benchmarks.planning.predicted import Inputs
from benchmarks.planning.predicted_settings import SMALL, Setting
from benchmarks.planning.predicted_settings import fleet_of as small_fleet
from moe_fragment.planning import Job, fleet_of, plan, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.dispatch_traffic import dispatch_counts, token_bytes
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.topology import Topology
from moe_fragment.viz.data.dispatch import savings

JOB = Job(model="Qwen3-30B-A3B", sequence_length=4096, batch=1024)
LINKS = (("400 Gbit/s", "0.8 ms"), ("100 Gbit/s", "0.8 ms"), ("400 Gbit/s", "5 ms"), ("100 Gbit/s", "30 ms"))
VARIANTS = {
    "free": ("exact", 1.0, 1),
    "deep": ("deep", 1.0, 1),
    "deep-budget-85": ("deep", 0.85, 1),
    "deep-budget-60": ("deep", 0.6, 1),
    "every-10": ("exact", 1.0, 10),
    "every-10-deep-budget-60": ("deep", 0.6, 10),
}
"""Maps a sweep run's name to its quantization, the fraction of dispatches kept, and `exchange_every`."""
MEASURED = ("deep-budget-60", "every-10-deep-budget-60")
ONE_STAGE: dict[str, Any] = {"stages": 1, "zero": 3, "recompute": True, "micro_batches": 2}
"""The layout that the search chooses on low-latency links."""
LOSSES = fleet.ROOT / "notebooks" / "recorded" / "travel"


def link_bytes(job: Job, candidate: Candidate) -> float:
    """Return the token bytes per direction between two equal clusters, in a step with dispatch."""
    return dispatch_counts(job, candidate)[1][0, 1] * sum(token_bytes(job, candidate)) * job.model.num_layers


def plans(bandwidth: str, rtt: str) -> dict[str, PlanRow]:
    """Return the best plan with local routing (`stay`) and the best fully pinned plan of each variant.

    Intra-cluster pipelines are excluded: their stages overlap latencies, which two ranks cannot reproduce.
    """
    site = {"processes": 64, "ranks_per_node": 8, "accelerator": "h100", "bandwidth": "400 Gbit/s"}
    topology = {
        "clusters": [{"name": name, **site} for name in ("one", "other")],
        "links": [{"between": ["one", "other"], "bandwidth": bandwidth, "rtt": rtt}],
        "rails": 16,
    }
    sites, _ = fleet_of(Topology.from_dict(topology), dtype="bf16", streams=None)
    result = {"stay": plan(JOB, sites, exchange=["local"], together=True).best}
    for name, (rows, part, every) in VARIANTS.items():
        job = JOB.model_copy(update={"rows": rows})
        if part < 1:
            job = job.model_copy(
                update={"link_bytes": part * link_bytes(job, result["free"].candidate) / every}
            )
        result[name] = next(
            row
            for row in plan(job, sites, exchange=["tokens"], together=True).rows
            if row.candidate.exchange_every == every and not row.candidate.replicated
        )
        if result[name].candidate.stages > 1:
            config = replace(result[name].candidate, **ONE_STAGE)
            result[name] = make_row(job, sites, config, predict(job, sites, config))
    return result


def measure_scaled_down(large: PlanRow, way: str, inputs: Inputs) -> dict[str, float]:
    """Measure and predict the small model at the communication-to-compute ratios of the plan `large`."""
    rows, part, every = VARIANTS[way]
    path, config = large.fleet.paths[0, 1], large.candidate
    computes_s = large.prediction.step_s - large.prediction.terms["exchange"]
    transfer = link_bytes(large.job, config) / path.bytes_per_s / computes_s
    delay = 4 * path.one_way_s * JOB.model.num_layers * config.micro_batches / computes_s
    work = replace(SMALL, rows=rows, exchange_every=every, interleave=config.interleave)
    setting = Setting(name=way, workload=work, bandwidth="", rtt="", sync=predicted_runs.NEVER)
    taken = part * link_bytes(work.job(), setting.candidate())
    setting = replace(setting, workload=replace(work, link_bytes=round(taken / every)))
    compute, messages, _ = inputs.of(setting)
    before_s, job = max(compute.step_s), setting.workload.job()
    setting = replace(
        setting,
        bandwidth=f"{8e-6 * taken / (transfer * before_s):.4f} Mbit/s",
        rtt=f"{1e3 * delay * before_s / (2 * job.model.num_layers):.3f} ms",
    )
    compute, measured_s = predicted_runs.measure_in_turns(setting)
    step_s = max(compute.step_s)
    predicted_s = predict(job, small_fleet(setting, compute, messages), setting.candidate()).step_s
    return {
        "transfer": transfer * before_s / step_s,
        "delay": delay * before_s / step_s,
        "measured": measured_s / step_s,
        "error": predicted_s / measured_s - 1,
    }


def ratios(by_link: dict[str, dict[str, PlanRow]]) -> list[dict[str, Any]]:
    """Return each variant's loss increase and relative step time on every link."""
    losses = {run.name: str(run.loss) for run in savings(LOSSES).runs}
    return [
        {
            "way": way,
            "loss": losses.get(way, "0"),
            "times": [
                result[way].prediction.step_s / result["stay"].prediction.step_s
                for result in by_link.values()
            ],
        }
        for way in VARIANTS
    ]


def render(rows: list[dict[str, Any]]) -> str:
    """Format the result of `ratios` as a table."""
    links = {", ".join(link): f"{{times[{at}]:.2f}}" for at, link in enumerate(LINKS)}
    return fleet.table({"way": "{way}", **links, "loss of the small model": "{loss}"}, rows)


SMALL_COLUMNS = {
    "scaled from": "{link}",
    "way": "{way}",
    "bytes / computing": "{transfer:.2f}",
    "round trips / computing": "{delay:.2f}",
    "measured step / computing": "{measured:.2f}",
    "**error of the planner**": "**{error:+.1%}**",
}


def main() -> None:
    parser = fleet.command_line("travel", __doc__)
    parser.add_argument("--measure", action="store_true", help="train the small fleets too; needs idle cores")
    options = parser.parse_args()
    by_link = {", ".join(link): plans(*link) for link in LINKS}
    rows, small, inputs = ratios(by_link), [], Inputs("emulated")
    for way in MEASURED if options.measure else ():
        for link, result in by_link.items():
            small.append({"link": link, "way": way, **measure_scaled_down(result[way], way, inputs)})
            fleet.say(f"travel: {small[-1]}")
    text = render(rows) + (f"\n\n{fleet.table(SMALL_COLUMNS, small)}" if small else "")
    fleet.answer("travel", {"rows": rows, "small": small}, text, as_json=options.json)


if __name__ == "__main__":
    main()
