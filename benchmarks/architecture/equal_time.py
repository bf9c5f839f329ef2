"""Compare pinned experts with the best replicated model, at equal time on the same four sites and links.

Each site trains about as many parameters in either case. Both sides are tuned alike:

1. A few steps on the four clusters time each candidate.
2. One process trains each for the steps that fit in a part of the time, and the best of each side at two more rates.
3. The best of each side is timed again, and then trained for the whole time. The two runs take turns on the machine.
4. `cooldown` also finishes the pinned model after two thirds of it, which gives the rate at which time buys loss.

The clusters share this machine, so nothing else may run in stages 1 and 3. Repeat the command to resume.
"""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pandas as pd
import torch

from benchmarks.architecture.example_record import cooldown_of
from benchmarks.architecture.recipes import package_command, run_command, write_recipe
from benchmarks.architecture.simulation import Method, simulate
from benchmarks.architecture.turns import TURN_S, Pauses, run_in_turns, running_s
from benchmarks.architecture.variants import SITES
from benchmarks.fleet import NAMES, ROOT, answer, command_line, say, table
from benchmarks.records import Record
from moe_fragment.observe import RunLog
from moe_fragment.observe.architecture_results import TUNING_SEED
from moe_fragment.planning.design import scaling
from moe_fragment.planning.design.architecture import Design
from moe_fragment.settings.recipe import Recipe

RECORDED = ROOT / "docs" / "data" / "equal-time.csv"
PINNED = "pinned"
REPLICATED = "replicated"
TIMING = "timing"
SCREENING = "screening"
PAIRED_TIMING = "timing in turns"
FINAL = "final"
EARLY = "early cool-down"
_STAGES = (TIMING, SCREENING, PAIRED_TIMING, FINAL, EARLY)
_EARLY_SHARE = 2 / 3
_COOLDOWN_RATIO = 4
"""The steps before a cool-down, per step of it."""
_RATES = (0.0088, 0.0044, 0.0176)
"""The first is the rate of the quality study, at which all candidates are screened."""
_BATCH = 64
_MICRO_BATCHES = 2
_EVERY = 3
_TIMED_STEPS = {TIMING: 4 * _EVERY, PAIRED_TIMING: 11 * _EVERY}
"""Each timing run takes one sync interval more, to warm up."""
_EVALUATIONS = 8
_ALL_REDUCE = {"strategy": "allreduce", "codec": "int8", "requantize": True, "overlap_grad_reduce": True}
_DILOCO = {"strategy": "diloco", "every": _EVERY, "codec": "int4", "outer": {"auto_scale": True}}
"""The best local steps of `benchmarks.architecture.screening`."""
_LAYOUTS: dict[str, dict[str, Any]] = {
    PINNED: {
        "placement.policy": "even",
        "experts": {"exchange": "tokens", "dispatch_quantization": "int8", "overlap_forward_backward": True},
        "train.gradient_accumulation_steps": _MICRO_BATCHES,
    },
    REPLICATED: {
        "placement.policy": "replicated",
        "experts.exchange": "local",
        "train.gradient_accumulation_steps": 1,
    },
}
Row = dict[str, Any]
COLUMNS = {
    "stage": "{stage}",
    "side": "{side}",
    "candidate": "{candidate}",
    "learning rate": "{rate:g}",
    "steps": "{steps:,}",
    "time, s": "{time_s:,.0f}",
    "held-out loss": "{loss:.4f}",
}


@dataclass(frozen=True)
class Candidate:
    """A model, with the way in which the four sites train it."""

    side: str
    design: Design
    has_local_steps: bool = False


_SMALL = Design(hidden_size=64, num_layers=6, vocab_size=1024, expansion=5)
_LARGE = replace(_SMALL, sparse_step=3, expansion=17.5, shortcut=2)
CANDIDATES = {
    "experts in 2 of 6 layers": Candidate(PINNED, _LARGE),
    "experts in 2 of 6 layers, half width": Candidate(PINNED, replace(_LARGE, latent_size=32)),
    "experts in 1 of 6 layers": Candidate(PINNED, replace(_LARGE, sparse_step=6, expansion=17, shortcut=4)),
    "experts in 2 of 4 layers": Candidate(
        PINNED, replace(_LARGE, num_layers=4, sparse_step=2, expansion=29, shortcut=1)
    ),
    "experts in all 6 layers": Candidate(REPLICATED, _SMALL),
    "experts in all 6 layers, DiLoCo": Candidate(REPLICATED, _SMALL, has_local_steps=True),
    "experts in 2 of 6 layers, DiLoCo": Candidate(
        REPLICATED, replace(_SMALL, sparse_step=3, expansion=4.5), has_local_steps=True
    ),
    "experts in all 4 layers, DiLoCo": Candidate(
        REPLICATED, replace(_SMALL, num_layers=4, expansion=7.5), has_local_steps=True
    ),
}


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """Runs the stages, and skips the runs that `record` has."""

    data: Path
    out: Path
    record: Record
    topology: Path
    time_s: float
    screening_share: float

    def run(self) -> None:
        """Run the stages. The sides are screened in parallel."""
        for name in CANDIDATES:
            self.step_s(name)
        with ProcessPoolExecutor(2) as processes:
            rates = dict(processes.map(self.tune, (REPLICATED, PINNED)))
        steps_s = self._time(PAIRED_TIMING, rates)
        runs = [_run(FINAL, name, rate, _steps(self.time_s, steps_s[name])) for name, rate in rates.items()]
        _, pinned = self._launch(runs)
        self._cool_down_early(pinned)

    def tune(self, side: str) -> tuple[str, float]:
        """Return the best candidate of a side, and its best learning rate."""
        torch.set_num_threads(1)
        names = [name for name, candidate in CANDIDATES.items() if candidate.side == side]
        best = min(names, key=lambda name: self._screened_loss(name, _RATES[0]))
        return best, min(_RATES, key=lambda rate: self._screened_loss(best, rate))

    def step_s(self, name: str) -> float:
        """Return a candidate's step time on the four clusters."""
        return self._time(TIMING, {name: _RATES[0]})[name]

    def _time(self, stage: str, rates: Mapping[str, float]) -> dict[str, float]:
        """Return the step times of the candidates in `rates`, which take turns."""
        runs = [_run(stage, name, rate, _EVERY + _TIMED_STEPS[stage]) for name, rate in rates.items()]
        rows = self._launch(runs, untimed_steps=_EVERY)
        return {row["candidate"]: row["time_s"] / _TIMED_STEPS[stage] for row in rows}

    def _screened_loss(self, name: str, rate: float) -> float:
        step_s = self.step_s(name)
        run = _run(SCREENING, name, rate, _steps(self.screening_share * self.time_s, step_s))
        if not self.record.contains(run):
            loss = _simulate(Recipe.load(self._write_recipe(run)))
            self._add([run | {"time_s": run["steps"] * step_s, "loss": loss}])
        return float(self._row(run)["loss"])

    def _launch(self, runs: Sequence[Row], untimed_steps: int = 0) -> list[Row]:
        """Train on the four clusters, in turns, and return the rows."""
        if not all(map(self.record.contains, runs)):
            paths = [self._write_recipe(run) for run in runs]
            for path in paths:  # A resumed run would lack the pauses of its earlier steps.
                shutil.rmtree(Recipe.load(path).run_directory, ignore_errors=True)
            pauses = run_in_turns([package_command("launch", path) for path in paths])
            self._add(
                [
                    run | _measure(path, own, untimed_steps)
                    for run, path, own in zip(runs, paths, pauses, strict=True)
                ]
            )
        return [self._row(run) for run in runs]

    def _add(self, rows: Sequence[Row]) -> None:
        self.record.add(rows)
        say(table(COLUMNS, rows))

    def _row(self, run: Row) -> Row:
        return next(row for row in self.record.read().to_dict("records") if run.items() <= row.items())

    def _cool_down_early(self, final: Row) -> None:
        """Record a cool-down from the checkpoint of a final run, at that run's step time."""
        start = _early_checkpoint(final["steps"])
        steps = start + start // _COOLDOWN_RATIO
        run = _run(EARLY, final["candidate"], final["rate"], steps)
        if not self.record.contains(run):
            path = self._directory(final) / "recipe.yaml"
            run_command("cooldown", path, "--step", start)
            branch = Recipe.load(cooldown_of(Recipe.load(path).run_directory))
            time_s = final["time_s"] * steps / final["steps"]
            self._add([run | {"time_s": time_s, "loss": _losses(RunLog(branch.run_directory))[steps]}])

    def _directory(self, run: Row) -> Path:
        index = [*CANDIDATES].index(run["candidate"])
        return (
            self.out / "recipes" / f"{run['stage'].replace(' ', '-')}-{index}-{run['rate']:g}-{run['steps']}"
        )

    def _write_recipe(self, run: Row) -> Path:
        stage = run["stage"]
        steps = run["steps"]
        candidate = CANDIDATES[run["candidate"]]
        directory = self._directory(run)
        settings = {
            "out": str(self.out),
            "model.config": candidate.design.config,
            "model.activation_checkpointing": False,
            **_LAYOUTS[candidate.side],
            "sync": _DILOCO if candidate.has_local_steps else _ALL_REDUCE,
            "fabric.emulate": True,
            "fabric.heartbeat_timeout": f"{4 * TURN_S:g} s",
            "train.steps": steps,
            "train.global_batch_size": _BATCH,
            "train.schedule": "wsd",
            "train.learning_rate": run["rate"],
            "train.warmup_steps": scaling.warmup_steps(steps),
        }
        if stage == FINAL:
            settings["train.eval_every"] = _EVERY * math.ceil(steps / _EVALUATIONS / _EVERY)
            settings["train.checkpoint_every"] = _early_checkpoint(steps)
            settings["train.keep_best_checkpoint"] = False
        if stage in _TIMED_STEPS:
            settings["data.eval_sequences"] = _BATCH
        seed = 0 if stage == FINAL else TUNING_SEED
        return Path(
            write_recipe(directory, self.data, clusters=self.topology, seed=seed, settings=settings)["recipe"]
        )


def _run(stage: str, name: str, rate: float, steps: int) -> Row:
    """Return the columns that identify a run."""
    return {"stage": stage, "side": CANDIDATES[name].side, "candidate": name, "rate": rate, "steps": steps}


def _steps(time_s: float, step_s: float) -> int:
    """Return the steps that fit in a time, in whole sync intervals."""
    return _EVERY * max(1, round(time_s / step_s / _EVERY))


def _early_checkpoint(steps: int) -> int:
    """Return the step of a final run from which the early cool-down starts."""
    return _COOLDOWN_RATIO * round(_EARLY_SHARE * steps / (_COOLDOWN_RATIO + 1))


def _write_topology(out: Path, bandwidth: str, rtt: str) -> Path:
    clusters = [{"name": name, "accelerator": "cpu", "processes": 1} for name in NAMES[:SITES]]
    links = [{"between": "all", "bandwidth": bandwidth, "rtt": rtt}]
    out.mkdir(parents=True, exist_ok=True)
    path = out / "sites.yaml"
    path.write_text(json.dumps({"clusters": clusters, "links": links}))
    return path


def _simulate(recipe: Recipe) -> float:
    """Return the held-out loss in one process, which rounds only the updates of local steps."""
    sync = recipe.sync.fitted(recipe.train.steps, recipe.train.momentum)
    method = Method()
    if sync.every > 1:
        method = Method(
            every=sync.every,
            outer_rate=sync.outer.learning_rate,
            outer_momentum=sync.outer.momentum,
            codec=str(_DILOCO["codec"]),
        )
    return simulate(recipe, method, SITES)


def _measure(path: Path, pauses: Pauses, untimed_steps: int) -> Row:
    """Return the time of a run's steps, its final loss, and its losses by time."""
    log = RunLog(Recipe.load(path).run_directory)
    ends = log.steps["time"].to_numpy()
    starts = ends - log.steps["step_s"].to_numpy()
    step_s = log.steps.assign(step_s=running_s(starts, ends, pauses)).groupby("step")["step_s"].mean()
    elapsed_s = step_s.where(step_s.index > untimed_steps, 0.0).cumsum()
    losses = _losses(log)
    curve = [(round(elapsed_s[step]), round(loss, 4)) for step, loss in losses.items()]
    return {"time_s": elapsed_s.iloc[-1], "loss": losses.iloc[-1], "curve": json.dumps(curve)}


def _losses(log: RunLog) -> pd.Series:
    """Return the held-out loss by step."""
    return log.evaluations.groupby("step")["loss"].mean()


def time_share(rows: pd.DataFrame) -> float:
    """Return the share of the replicated model's time in which the pinned model reaches the same final loss.

    The loss is taken to be linear in the logarithm of the time, through the two pinned runs.
    """
    final = rows[rows["stage"] == FINAL]
    (short,) = rows[rows["stage"] == EARLY].itertuples()
    (long,) = final[final["side"] == PINNED].itertuples()
    (replicated,) = final[final["side"] == REPLICATED].itertuples()
    position = (short.loss - replicated.loss) / (short.loss - long.loss)
    return float(short.time_s * (long.time_s / short.time_s) ** position / replicated.time_s)


def main(argv: list[str] | None = None) -> None:
    parser = command_line("equal_time", __doc__)
    parser.add_argument("--data", type=Path, help="the folder of text; without it, only print the record")
    parser.add_argument("--minutes", type=float, default=24, help="the time of a final run")
    parser.add_argument("--screening-share", type=float, default=0.25, help="of that time, for stage 2")
    parser.add_argument("--bandwidth", default="10 Mbit/s", help="of each link")
    parser.add_argument("--rtt", default="10 ms")
    parser.add_argument("--out", type=Path, default=Path("runs/equal-time"), help="where the runs are kept")
    parser.add_argument("--record", type=Path, default=RECORDED, help="the CSV file; use one per setting")
    options = parser.parse_args(argv)
    if options.data is None and not options.record.exists():
        parser.error("--data: required to train; write it with `python -m benchmarks.architecture.data`")
    keys = ["stage", "side", "candidate", "rate", "steps"]
    record = Record(path=options.record, keys=keys, lock=options.out / "record.lock")
    if options.data is not None:
        Comparison(
            data=options.data,
            out=options.out.resolve(),
            record=record,
            topology=_write_topology(options.out, options.bandwidth, options.rtt),
            time_s=60 * options.minutes,
            screening_share=options.screening_share,
        ).run()
    rows = record.read()
    rows = rows.sort_values("stage", key=lambda stages: stages.map(_STAGES.index), kind="stable")
    text = table(COLUMNS, rows.to_dict("records"))
    if (rows["stage"] == EARLY).any():
        text += (
            f"\n\nThe pinned model reaches the replicated model's loss in {time_share(rows):.2f} of its time."
        )
    answer("equal_time", {"rows": rows.fillna("").to_dict("records")}, text, as_json=options.json)


if __name__ == "__main__":
    main()
