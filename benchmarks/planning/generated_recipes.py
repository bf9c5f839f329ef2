"""Checks that every plan can be launched, by writing its recipe, scaling it down and training it.

It plans the demo on all built-in topologies, and a large model on those with GPUs. CPU clusters get a fixed speed in
place of a profile. The written recipes change only as follows:

* Clusters run on local CPUs under test names, with at most two ranks, stages and rails.
* The model keeps its experts, but has width 16 and two layers (one per stage in a cross-cluster pipeline), and
  therefore at most four fragments.
* Sequences have 8 tokens. There are at most two micro-batches and two interleaved chunks, with one sequence per rank
  each.
* Training lasts until one step after the first complete sync and exchange. With a lower `--steps`, infrequent syncs
  only run at the end.

Identical recipes are validated and trained once, in persistent processes without link delays. Each search's best
multi-cluster plan runs through `moe-fragment launch`.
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
from moe_fragment.shipped import shipped
from moe_fragment.topology import Topology
from moe_fragment.train.preflight.planner_inputs import job_from_recipe
from moe_fragment.train.preflight.validate import validate_recipe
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
"""Upper limits for the fields of a scaled-down model configuration."""


@dataclass(frozen=True)
class Row:
    """A plan with its scaled-down recipe."""

    topology: str
    model: str
    description: str
    recipe: dict[str, Any]
    is_launched: bool
    """Whether the recipe runs through `moe-fragment launch`."""

    @property
    def key(self) -> str:
        """A hash that is equal for rows that run identically."""
        sizes = [cluster["processes"] for cluster in self.recipe["topology"]["clusters"]]
        what = {**self.recipe, "topology": [sizes, self.recipe["topology"]["rails"]], "fabric": None}
        what = [self.topology, self.recipe] if self.is_launched else what
        return hashlib.sha256(json.dumps(what, sort_keys=True).encode()).hexdigest()[:12]

    def within(self, steps: int | None) -> Row:
        """Return a copy that trains for at most `steps` steps, or without a limit for None."""
        section = self.recipe["train"]
        return replace(
            self,
            recipe=self.recipe | {"train": section | {"steps": min(section["steps"], steps or math.inf)}},
        )


def base_recipe(topology: str, model: str, steps: int | None = None) -> Recipe:
    """Return the demo recipe adapted to `topology` and `model`, in bf16 on GPUs."""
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
    if steps is not None:
        data["train"]["steps"] = steps
    return Recipe.from_dict(data)


def rows_of(
    topology: str,
    model: str,
    *,
    as_written: bool = False,
    steps: int | None = None,
    strategies: Sequence[str] = (),
) -> Iterator[Row]:
    """Yield every plan with its recipe, or with `as_written` only the best multi-cluster plan at full model size.

    `steps` replaces the length of the planned run, which decides whether outer momentum is worth using.
    `strategies` limits the search, as `--strategy` does.
    """
    recipe = base_recipe(topology, model, steps)
    query = PlanQuery().with_recipe(job_from_recipe(recipe), recipe.fleet(), emulated=recipe.fabric.emulate)
    rows = query.plan(objective="fastest", strategies=strategies).rows
    launched = next(row for row in rows if len(row.clusters) > 1)
    for row in [launched] if as_written else rows:
        with tempfile.TemporaryDirectory(prefix="written-") as home:
            written = load_yaml(write_recipe(row, recipe.fleet(), Path(home) / "recipe.yaml", recipe))
        description = f"{row.name}, {row.placement}, on {', '.join(row.clusters)}; {row.inside}"
        fitted = localize(written) if as_written else scale_down(written)
        yield Row(topology, model, description, fitted, is_launched=row is launched)


def localize(written: dict[str, Any]) -> dict[str, Any]:
    """Return the recipe with its clusters replaced by local ones of at most two ranks."""
    topology = Topology.from_dict(written["topology"])
    recipe: dict[str, Any] = _renamed(written, dict(zip(topology.names, NAMES, strict=False)))
    sizes = {name: min(2, size) for name, size in zip(NAMES, topology.sizes, strict=False)}
    recipe["topology"]["clusters"] = [{"name": name, "processes": size} for name, size in sizes.items()]
    recipe["topology"]["rails"] = min(2, topology.num_rails)
    if pipeline := recipe["deepspeed"]["config"].get("pipeline"):
        pipeline["stages"] = 2
    return recipe


def scale_down(written: dict[str, Any]) -> dict[str, Any]:
    """Return the recipe with its clusters, model and batch scaled down for this machine."""
    recipe = localize(written)
    sizes = {cluster["name"]: cluster["processes"] for cluster in recipe["topology"]["clusters"]}
    stages = 2 if recipe["deepspeed"]["config"].get("pipeline") else 1
    config, sync, experts = recipe["model"]["config"], recipe.get("sync", {}), recipe["experts"]
    config |= {field: min(config[field], most) for field, most in NARROW.items() if config.get(field)}
    config["num_hidden_layers"] = 2
    if "cross_cluster_pipeline" in recipe:
        recipe["cross_cluster_pipeline"]["layers"] = dict.fromkeys(sizes, stages)
        config["num_hidden_layers"] = stages * len(sizes)
    for section, field, most in (
        (sync, "fragments", FRAGMENTS),
        (experts, "interleave", 2),
        (recipe["train"], "gradient_accumulation_steps", MICRO_BATCHES),
    ):
        if field in section:
            section[field] = min(section[field], most)
    each = recipe["train"]["gradient_accumulation_steps"] * experts.get("interleave", 1)
    shares = {
        name: each * size // stages * bool(recipe["train"]["shares"][name]) for name, size in sizes.items()
    }
    steps = max(sync.get("every", 1) + sync.get("overlap", 0), experts.get("exchange_every", 1)) + 1
    recipe["train"] |= {"shares": shares, "global_batch_size": sum(shares.values()), "steps": steps}
    recipe["data"] |= {"sequence_length": LENGTH, "eval_sequences": 2}
    return recipe


def _renamed(value: Any, names: dict[str, str]) -> Any:
    if isinstance(value, dict):
        return {names.get(key, key): _renamed(each, names) for key, each in value.items()}
    if isinstance(value, list):
        return [_renamed(each, names) for each in value]
    return names.get(value, value) if isinstance(value, str) else value


def trained(row: Row, fleets: Fleets, home: Path) -> None:
    """Train a row in the empty directory `home`, and assert that every cluster finishes with a finite loss."""
    recipe, path = {**row.recipe, "out": str(home)}, home / "recipe.yaml"
    path.write_text(dump_yaml(recipe))
    loaded = Recipe.load(path)
    if row.is_launched:
        launch = Command(home, "moe-fragment", "launch", path, "--quiet")
        assert launch.wait(LAUNCH_S) == 0, launch.output
    else:
        validate_recipe(path)
        fleets(*loaded.fleet().sizes, stages=1 if loaded.cross_cluster_pipeline else loaded.stages).run(
            train, recipe
        )
    steps = RunLog(loaded.run_directory).steps
    last = steps[steps.step == loaded.train.steps].set_index("cluster").loss
    reading = [name for name, share in recipe["train"]["shares"].items() if share]
    assert all(math.isfinite(last.get(name, math.nan)) for name in reading), last


def sweep(rows: Sequence[Row], kept: Path) -> dict[str, str]:
    """Train the rows that have not passed yet, and return the errors by row key."""
    failed, fleets = {}, Fleets()
    waiting = {row.key: row for row in rows if not (kept / f"{row.key}.passed").exists()}

    def order(row: Row) -> tuple[object, ...]:
        loaded = Recipe.from_dict(row.recipe)
        return (
            row.is_launched,
            loaded.fleet().sizes,
            1 if loaded.cross_cluster_pipeline else loaded.stages,
            loaded.train.steps,
        )

    try:
        for done, row in enumerate(sorted(waiting.values(), key=order), start=1):
            started = time.monotonic()
            with tempfile.TemporaryDirectory(prefix="written-") as home:
                try:
                    trained(row, fleets, Path(home))
                except (AssertionError, ValueError) as error:
                    failed[row.key] = f"{row.topology}, {row.model}: {row.description}\n{error}"
                    (kept / f"{row.key}.yaml").write_text(dump_yaml(row.recipe))
                else:
                    (kept / f"{row.key}.passed").write_text(f"{row.description}\n")
            status = failed.get(row.key, row.description)
            print(
                f"{done} of {len(waiting)}, {row.key}, {time.monotonic() - started:.1f} s: {status}",
                file=sys.stderr,
            )
    finally:
        fleets.close()
    return failed


def main() -> None:
    parser = fleet.command_line("written", __doc__)
    parser.add_argument("--topologies", nargs="+", default=shipped("topology"), choices=shipped("topology"))
    parser.add_argument(
        "--keep", type=Path, help="directory that records results, to resume and retry failures"
    )
    parser.add_argument("--steps", type=int, help="maximum training steps per recipe")
    parser.add_argument(
        "--as-written",
        action="store_true",
        help="launch only the demo's best plans, scaling down only the clusters",
    )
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
