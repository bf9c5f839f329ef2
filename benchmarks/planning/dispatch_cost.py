"""What tokens that travel cost two sites of 64 H100 which train Qwen3-30B-A3B: predicted, and held to a small fleet.

For each link and way the planner's step is put over that of its best plan whose tokens stay. With `--measure` two ranks
of this machine then train a small model in the same way, over a link that is emulated such that bytes and round trips
take as many times their computing as at the large sites; the planner predicts that too, from what the same model
computes in turns with it, on a link as fast as the machine. Its trunk is never synced.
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
WAYS = {
    "free": ("exact", 1.0, 1),
    "deep": ("deep", 1.0, 1),
    "deep-budget-85": ("deep", 0.85, 1),
    "deep-budget-60": ("deep", 0.6, 1),
    "every-10": ("exact", 1.0, 10),
    "every-10-deep-budget-60": ("deep", 0.6, 10),
}
"""Rows, part of the trips that the budget allows, and `exchange_every`; by the run of the sweep that has their loss."""
MEASURED = ("deep-budget-60", "every-10-deep-budget-60")
ONE_STAGE: dict[str, Any] = {"stages": 1, "zero": 3, "recompute": True, "micro_batches": 2}
"""How the search lays a site out where round trips are short."""
LOSSES = fleet.ROOT / "notebooks" / "recorded" / "travel"


def link_bytes(job: Job, candidate: Candidate) -> float:
    """What tokens take of the link between two equal clusters in a step in which they travel, one way."""
    return dispatch_counts(job, candidate)[1][0, 1] * sum(token_bytes(job, candidate)) * job.model.num_layers


def plans(bandwidth: str, rtt: str) -> dict[str, PlanRow]:
    """The best whose tokens `stay`, and of each way the best with all experts pinned.

    None has a pipeline inside its sites: stages wait for their round trips side by side, which two ranks cannot show.
    """
    site = {"processes": 64, "ranks_per_node": 8, "accelerator": "h100", "bandwidth": "400 Gbit/s"}
    topology = {
        "clusters": [{"name": name, **site} for name in ("one", "other")],
        "links": [{"between": ["one", "other"], "bandwidth": bandwidth, "rtt": rtt}],
        "rails": 16,
    }
    sites, _ = fleet_of(Topology.from_dict(topology), dtype="bf16", streams=None)
    found = {"stay": plan(JOB, sites, exchange=["local"], together=True).best}
    for name, (rows, part, every) in WAYS.items():
        job = JOB.model_copy(update={"rows": rows})
        if part < 1:
            job = job.model_copy(
                update={"link_bytes": part * link_bytes(job, found["free"].candidate) / every}
            )
        found[name] = next(
            row
            for row in plan(job, sites, exchange=["tokens"], together=True).rows
            if row.candidate.exchange_every == every and not row.candidate.replicated
        )
        if found[name].candidate.stages > 1:
            how = replace(found[name].candidate, **ONE_STAGE)
            found[name] = make_row(job, sites, how, predict(job, sites, how))
    return found


def in_small(large: PlanRow, way: str, inputs: Inputs) -> dict[str, float]:
    """Train the small model at the ratios of a plan, and predict that."""
    rows, part, every = WAYS[way]
    path, how = large.fleet.paths[0, 1], large.candidate
    computes_s = large.prediction.step_s - large.prediction.terms["exchange"]
    transfer = link_bytes(large.job, how) / path.bytes_per_s / computes_s
    delay = 4 * path.one_way_s * JOB.model.num_layers * how.micro_batches / computes_s
    work = replace(SMALL, rows=rows, exchange_every=every, interleave=how.interleave)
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
    """A row for each way."""
    losses = {run.name: str(run.loss) for run in savings(LOSSES).runs}
    return [
        {
            "way": way,
            "loss": losses.get(way, "0"),
            "times": [
                found[way].prediction.step_s / found["stay"].prediction.step_s for found in by_link.values()
            ],
        }
        for way in WAYS
    ]


def render(rows: list[dict[str, Any]]) -> str:
    """The table of `ratios`."""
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
    """Command line."""
    parser = fleet.command_line("travel", __doc__)
    parser.add_argument("--measure", action="store_true", help="train the small fleets too; needs idle cores")
    options = parser.parse_args()
    by_link = {", ".join(link): plans(*link) for link in LINKS}
    rows, small, inputs = ratios(by_link), [], Inputs("emulated")
    for way in MEASURED if options.measure else ():
        for link, found in by_link.items():
            small.append({"link": link, "way": way, **in_small(found[way], way, inputs)})
            fleet.say(f"travel: {small[-1]}")
    text = render(rows) + (f"\n\n{fleet.table(SMALL_COLUMNS, small)}" if small else "")
    fleet.answer("travel", {"rows": rows, "small": small}, text, as_json=options.json)


if __name__ == "__main__":
    main()
