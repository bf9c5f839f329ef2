"""Whether every row of a plan can be launched: its recipe is written, shrunk to this machine, and trained.

Plans are those of all shipped topologies for the demo, and of those with GPUs for a model that fills them too. Clusters
of CPUs are given a speed first, as `moe-fragment profile` would. All of a written recipe stays but for this:

* Clusters are on this machine, on CPUs, with at most two ranks, and so at most two stages and rails. They get the names
  of the test fleets.
* The model has two layers, in a chain one for each stage, and is `WIDTH` wide; it keeps its experts. Two layers make at
  most `FRAGMENTS` fragments.
* Sequences have `LENGTH` tokens. There are at most `MICRO_BATCHES`, of a sequence for each rank or part that takes
  turns, of which there are at most two.
* It trains until everything has been synced and exchanged once, and a step more; with `--steps` no longer than that,
  which leaves to rare syncs only the merge at the end of a run.

Recipes that are equal then are trained once, after the check that a launch makes, by fleets of processes that stay up
and whose links are not delayed. Of every plan the best row on several clusters goes through `moe-fragment launch`. With
`--keep` a sweep goes on where it was, and tries again what failed.

`--as-written` launches only that best row of the demo, which has two layers, and changes nothing but the first point.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks import fleet
from moe_fragment.observe import RunLog
from moe_fragment.planning.architecture import to_transformers
from moe_fragment.planning.catalogue.models import models
from moe_fragment.planning.query import PlanQuery
from moe_fragment.planning.search.recipe_writer import write_recipe
from moe_fragment.schema import dump_yaml, load_yaml, parse_yaml
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import to_internal
from moe_fragment.shipped import shipped
from moe_fragment.topology import Topology
from moe_fragment.train.preflight.planner_inputs import job_of
from moe_fragment.train.preflight.validate import accept
from tests.fleet.commands import Command
from tests.fleet.harness import NAMES, Fleets
from tests.train.runs import train

LARGE = {
    "campus-and-spot": ("DeepSeek-V2-Lite", 512),
    "metro": ("DeepSeek-V3", 2048),
    "three-regions": ("Qwen3-30B-A3B", 512),
}
"""Model and batch by topology."""
WIDTH, LENGTH, MICRO_BATCHES, FRAGMENTS = 16, 8, 2, 4
LAUNCH_S = 900.0
NARROW = {
    **dict.fromkeys(("hidden_size", "intermediate_size"), WIDTH),
    **dict.fromkeys(("moe_intermediate_size", "head_dim", "q_lora_rank", "kv_lora_rank", "v_head_dim"), 8),
    **dict.fromkeys(("qk_nope_head_dim", "qk_rope_head_dim"), 4),
    **dict.fromkeys(("num_attention_heads", "num_key_value_heads"), 2),
    "vocab_size": 272,
    "first_k_dense_replace": 1,
}
"""The most that fields of a model's configuration may be."""


@dataclass(frozen=True)
class Row:
    """One row of a plan."""

    topology: str
    model: str
    words: str
    recipe: dict[str, Any]
    """Shrunk."""
    is_launched: bool
    """Whether it goes through the command."""

    @property
    def key(self) -> str:
        """The same for rows that run the same."""
        sizes = [cluster["processes"] for cluster in self.recipe["topology"]["clusters"]]
        what = {**self.recipe, "topology": [sizes, self.recipe["topology"]["rails"]], "fabric": None}
        what = [self.topology, self.recipe] if self.is_launched else what
        return hashlib.sha256(json.dumps(what, sort_keys=True).encode()).hexdigest()[:12]

    def within(self, steps: int | None) -> Row:
        """The same with at most so many steps; None for no limit."""
        own = self.recipe["train"]
        return replace(
            self, recipe=self.recipe | {"train": own | {"steps": min(own["steps"], steps or math.inf)}}
        )


def asked(topology: str, model: str) -> Recipe:
    """The recipe that is planned for: the demo, on GPUs in bf16; or that with a model of `LARGE`."""
    data = parse_yaml(Recipe.load("demo", ["deepspeed=zero1-bf16"] * (topology in LARGE)).dump())
    data["topology"] = Topology.load(topology).to_dict()
    data["data"]["mixture"] = {}
    data["fabric"]["emulate"] = topology not in LARGE
    for cluster in data["topology"]["clusters"] if topology not in LARGE else ():
        cluster["measured"] = {"as_of": "2026-12-01", "matmul_tflops": 0.02}
    if model != "demo":
        family, fields = to_transformers(models()[model].shape)
        data["model"] = {"architecture": family, "config": fields}
        data["data"]["sequence_length"] = 4096
        data["train"] |= {"global_batch_size": LARGE[topology][1], "steps": 10_000}
    return Recipe.from_dict(data)


def rows_of(topology: str, model: str, *, as_written: bool = False) -> Iterator[Row]:
    """Every row of a plan, written as `plan --write` does; or the one that is launched, with its own sizes."""
    recipe = asked(topology, model)
    question = PlanQuery().over(job_of(recipe), recipe.fleet(), emulated=recipe.fabric.emulate)
    rows = question.plan(objective="fastest").rows
    launched = next(row for row in rows if len(row.clusters) > 1)
    for row in [launched] if as_written else rows:
        with tempfile.TemporaryDirectory(prefix="written-") as home:
            written = to_internal(
                load_yaml(write_recipe(row, recipe.fleet(), Path(home) / "recipe.yaml", recipe))
            )
        words = f"{row.name}, {row.placement}, on {', '.join(row.clusters)}; {row.inside}"
        fitted = moved_here(written) if as_written else shrunk(written)
        yield Row(topology, model, words, fitted, is_launched=row is launched)


def moved_here(written: dict[str, Any]) -> dict[str, Any]:
    """A recipe whose clusters are on this machine; see the module."""
    topology = Topology.from_dict(written["topology"])
    recipe: dict[str, Any] = _renamed(written, dict(zip(topology.names, NAMES, strict=False)))
    sizes = {name: min(2, size) for name, size in zip(NAMES, topology.sizes, strict=False)}
    recipe["topology"]["clusters"] = [{"name": name, "processes": size} for name, size in sizes.items()]
    recipe["topology"]["rails"] = min(2, topology.num_rails)
    if pipeline := recipe["deepspeed"]["config"].get("pipeline"):
        pipeline["stages"] = 2
    return recipe


def shrunk(written: dict[str, Any]) -> dict[str, Any]:
    """A recipe at the size of this machine; see the module."""
    recipe = moved_here(written)
    sizes = {cluster["name"]: cluster["processes"] for cluster in recipe["topology"]["clusters"]}
    stages = 2 if recipe["deepspeed"]["config"].get("pipeline") else 1
    config, sync, experts = recipe["model"]["config"], recipe.get("sync", {}), recipe["experts"]
    config |= {field: min(config[field], most) for field, most in NARROW.items() if config.get(field)}
    config["num_hidden_layers"] = 2
    if "chain" in recipe:
        recipe["chain"]["layers"] = dict.fromkeys(sizes, stages)
        config["num_hidden_layers"] = stages * len(sizes)
    for section, field, most in (
        (sync, "fragments", FRAGMENTS),
        (experts, "interleave", 2),
        (recipe["train"], "accumulation", MICRO_BATCHES),
    ):
        if field in section:
            section[field] = min(section[field], most)
    each = recipe["train"]["accumulation"] * experts.get("interleave", 1)
    shares = {
        name: each * size // stages * bool(recipe["train"]["shares"][name]) for name, size in sizes.items()
    }
    steps = max(sync.get("every", 1) + sync.get("overlap", 0), experts.get("exchange_every", 1)) + 1
    recipe["train"] |= {"shares": shares, "batch": sum(shares.values()), "steps": steps}
    recipe["data"] |= {"sequence_length": LENGTH, "eval_sequences": 2}
    return recipe


def _renamed(value: Any, names: dict[str, str]) -> Any:
    if isinstance(value, dict):
        return {names.get(key, key): _renamed(each, names) for key, each in value.items()}
    if isinstance(value, list):
        return [_renamed(each, names) for each in value]
    return names.get(value, value) if isinstance(value, str) else value


def trained(row: Row, fleets: Fleets, home: Path) -> None:
    """Train a row in an empty directory.

    Raises:
        AssertionError: it failed, or some cluster has not come to the last step with a finite loss.
        ConfigError: a launch would refuse it.
    """
    recipe, path = {**row.recipe, "out": str(home)}, home / "recipe.yaml"
    path.write_text(dump_yaml(recipe))
    loaded = Recipe.load(path)
    if row.is_launched:
        launch = Command(home, "moe-fragment", "launch", path, "--quiet")
        assert launch.ends(LAUNCH_S) == 0, launch.said
    else:
        accept(path)
        fleets(*loaded.fleet().sizes, stages=1 if loaded.chain else loaded.stages).run(train, recipe)
    steps = RunLog(loaded.run_directory).steps
    last = steps[steps.step == loaded.train.steps].set_index("cluster").loss
    reading = [name for name, share in recipe["train"]["shares"].items() if share]
    assert all(math.isfinite(last.get(name, math.nan)) for name in reading), last


def sweep(rows: Sequence[Row], kept: Path) -> dict[str, str]:
    """Train what has not passed yet; returns why, by the key of each row that failed."""
    failed, fleets = {}, Fleets()
    waiting = {row.key: row for row in rows if not (kept / f"{row.key}.passed").exists()}

    def order(row: Row) -> tuple[object, ...]:
        loaded = Recipe.from_dict(row.recipe)
        return row.is_launched, loaded.fleet().sizes, 1 if loaded.chain else loaded.stages, loaded.train.steps

    try:
        for done, row in enumerate(sorted(waiting.values(), key=order), start=1):
            started = time.monotonic()
            with tempfile.TemporaryDirectory(prefix="written-") as home:
                try:
                    trained(row, fleets, Path(home))
                except (AssertionError, ValueError) as error:
                    failed[row.key] = f"{row.topology}, {row.model}: {row.words}\n{error}"
                    (kept / f"{row.key}.yaml").write_text(dump_yaml(row.recipe))
                else:
                    (kept / f"{row.key}.passed").write_text(f"{row.words}\n")
            said = failed.get(row.key, row.words)
            print(
                f"{done} of {len(waiting)}, {row.key}, {time.monotonic() - started:.1f} s: {said}",
                file=sys.stderr,
            )
    finally:
        fleets.close()
    return failed


def main() -> None:
    """Entry point."""
    parser = fleet.command_line("written", __doc__)
    parser.add_argument("--topologies", nargs="+", default=shipped("topology"), choices=shipped("topology"))
    parser.add_argument("--keep", type=Path, help="directory for what has passed, and recipes that have not")
    parser.add_argument("--steps", type=int, help="of a recipe, at most")
    parser.add_argument("--as-written", action="store_true", help="the demo's best rows, at their own sizes")
    options = parser.parse_args()
    os.environ.update(DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1")
    plans = {
        (topology, model): [
            row.within(options.steps) for row in rows_of(topology, model, as_written=options.as_written)
        ]
        for topology in options.topologies
        for model in ("demo", *LARGE.get(topology, ())[:1])
        if model == "demo" or not options.as_written
    }
    with tempfile.TemporaryDirectory(prefix="written-") as spare:
        kept = options.keep or Path(spare)
        kept.mkdir(parents=True, exist_ok=True)
        failed = sweep([row for rows in plans.values() for row in rows], kept)
    counts = [
        {
            "topology": topology,
            "model": model,
            "rows": len(rows),
            "different": len({row.key for row in rows}),
            "launched": sum(row.is_launched for row in rows),
            "failed": sum(row.key in failed for row in rows),
        }
        for (topology, model), rows in plans.items()
    ]
    table = fleet.table({heading: f"{{{heading}}}" for heading in counts[0]}, counts)
    fleet.answer("written", {"plans": counts, "failed": failed}, table, as_json=options.json)
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
