"""Checks that no single override makes the recipe of `init` much faster or cheaper, unless its output names it.

Each case is a model, a fleet and a dataset. Every override is added to the written recipe, as `launch` does. Those that
change the workload are also given to `init`, which plans again. Times and costs are the planner's, per trained token.
Finished cases are kept in --out, so an interrupted run continues.
"""

from __future__ import annotations

import argparse
import contextlib
import copy
import functools
import itertools
import json
import math
import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

from transformers import AutoConfig

from moe_fragment.building import base_model
from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.settings.files import apply_overrides
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter import finetune, plan, variants
from moe_fragment.starter.hardware import find_hardware
from moe_fragment.starter.request import Request
from moe_fragment.starter.summary import estimates, summary_lines
from moe_fragment.train import model_builder
from moe_fragment.train.preflight.data_lengths import sampled_job
from moe_fragment.train.preflight.planned_recipe import written_fields
from moe_fragment.train.preflight.planner_inputs import fleet_from_recipe
from moe_fragment.train.preflight.review import predict_recipe
from tests.starter.workspace import GRANITE, SHAPES, write_chats, write_topologies

LIMIT = 1.5
REFERENCE_MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
MODELS = (
    REFERENCE_MODEL,
    "google/gemma-4-26B-A4B",
    "Qwen/Qwen3-30B-A3B",
    "Qwen/Qwen3.5-35B-A3B",
    "openai/gpt-oss-120b",
    "MiniMaxAI/MiniMax-M2.5",
)
FLEETS = {
    "2x3090": ("2x3090",),
    "1xH100": ("H100",),
    "4xL40S": ("4xL40S",),
    "8xH100": ("8xH100",),
    "two-clouds": ("aws:us-west-2:8xH100:spot", "gcp:us-central1:4xA100"),
    "two-regions": ("gcp:us-central1:2xH100", "gcp:europe-west4:2xA100"),
    "2x2x4090": "rtx.yaml",
    "metro": "metro.yaml",
}
"""The `--cluster` options of each fleet, or its topology from `write_topologies`."""
DATASETS = ("snips", "short", "long")


@dataclass(frozen=True)
class Gain:
    """The factors by which an override divides the time and the cost per token."""

    override: str
    command: str
    speedup: float
    saving: float

    @property
    def factor(self) -> float:
        return max(self.speedup, self.saving)


def launch_overrides(recipe: Recipe) -> list[str]:
    """Return the overrides to try on a written recipe. Many are invalid for any one recipe."""
    train = recipe.train
    names = recipe.fleet().names
    values: dict[str, Sequence[object]] = {
        "model.activation_checkpointing": ("true", "false"),
        "model.expert_quantization": ("none", "native", "int8", "int4"),
        "model.lora.r": (1,),
        "model.lora.target_parameters": ("[]",),
        "data.packing": ("true", "false"),
        "data.sequence_length": (recipe.data.sequence_length // 2, recipe.data.sequence_length * 2),
        "train.global_batch_size": (
            train.global_batch_size // 2,
            train.global_batch_size * 2,
            train.global_batch_size * 8,
        ),
        "train.gradient_accumulation_steps": (
            1,
            train.gradient_accumulation_steps // 2,
            train.gradient_accumulation_steps * 2,
        ),
        "train.optimizer": ("muon",),
        "train.checkpoint_every": (0,),
        "experts.expert_parallel": ("true", "false"),
        "deepspeed.config.zero_optimization.stage": (1, 2, 3),
        "deepspeed.config.zero_optimization.offload_optimizer": ("{device: none}", "{device: cpu}"),
        "deepspeed.config.pipeline.stages": (1, 2, 4),
    }
    if len(names) > 1:
        values |= {
            "train.shares": (
                "null",
                f"{{{names[0]}: 3, {names[1]}: 1}}",
                f"{{{names[0]}: 1, {names[1]}: 0}}",
            ),
            "placement.policy": ("even", "replicated"),
            "experts.exchange": ("tokens", "weights", "replicas", "local"),
            "experts.interleave": (1, 4),
            "experts.overlap_forward_backward": ("true",),
            "experts.dispatch_quantization": ("int4_int8",),
            "experts.replica_quantization": ("int4",),
            "experts.replica_refresh_every": (500,),
            "sync.strategy": ("allreduce", "local_sgd", "diloco", "streaming_diloco", "decoupled"),
            "sync.every": (1, 50, 500),
            "sync.codec": ("bf16", "int4", "sign"),
            "sync.overlap_grad_reduce": ("true",),
            "cross_cluster_pipeline": ("{}", "null"),
            "cross_cluster_pipeline.activation_quantization": ("int4_int8",),
            "cross_cluster_pipeline.warmup_micro_batches": (0, 8),
            "fabric.streams": (32,),
        }
    return [f"{field}={value}" for field, options in values.items() for value in options]


def init_overrides(recipe: Recipe) -> list[str]:
    """Return the overrides with which `init` plans again."""
    model = recipe.model
    assert model.lora is not None
    ranks = sorted({1, 16} - {model.lora.r})
    formats = sorted({"none", "int4"} - {model.expert_quantization})
    return [
        *(f"model.lora.r={rank}" for rank in ranks),
        "model.lora.target_parameters=[]",
        *(f"model.expert_quantization={name}" for name in formats),
        f"data.packing={str(not recipe.data.packing).lower()}",
        f"data.sequence_length={recipe.data.sequence_length // 2}",
        f"train.global_batch_size={recipe.train.global_batch_size * 8}",
    ]


def make_request(model: str, fleet: str, data: str) -> Request:
    """Return the arguments of `init` for a case. Topologies are read from the working directory."""
    machines = FLEETS[fleet]
    is_file = isinstance(machines, str)
    hardware = find_hardware(Path(str(machines)), ()) if is_file else find_hardware(None, machines)
    return Request(
        name="tune",
        model=model,
        data=os.path.abspath(data),
        is_placeholder_data=False,
        hardware=hardware,
        bucket="s3://mine",
        overrides=(),
    )


def unnamed_gains(request: Request, proposal: finetune.Proposal) -> list[Gain]:
    """Return the gain of each valid override that fits in memory, except for the fields that the output names."""
    recipe = proposal.recipe
    proposed = proposal.row
    assert proposed is not None
    named = [override for option in proposal.alternatives for override in option.overrides]
    output = "\n".join(summary_lines(proposal))
    assert all(override.partition("=")[0] in output for override in named)
    unchanged = (
        f"train.global_batch_size={recipe.train.global_batch_size}",
        f"data.packing={str(recipe.data.packing).lower()}",
    )
    named_fields = {override.partition("=")[0] for override in named if override not in unchanged}

    written = written_fields(recipe)
    held = [setting for setting in _tradeable_settings(recipe) if setting.partition("=")[0] in named_fields]

    def launch(override: str) -> PlanRow | None:
        fields = copy.deepcopy(written)
        apply_overrides(fields, Path("recipe.yaml"), [override])
        changed = Recipe.from_dict(fields)
        job = sampled_job(changed, proposal.sample).model_copy(update={"max_length": None})
        return predict_recipe(changed, job, fleet_from_recipe(changed, job)[0])

    def init(override: str) -> PlanRow | None:
        with _without_advice():
            row = finetune.propose(replace(request, overrides=(override,))).row
            # `init` may add a trade-off that the output already offers. Its gain is not this override's.
            if held and row is not None and _gain(override, "init", proposed, row).factor > LIMIT:
                row = finetune.propose(replace(request, overrides=(override, *held))).row
        return row

    trials = [(launch, override) for override in launch_overrides(recipe)]
    trials += [(init, override) for override in init_overrides(recipe)]
    gains = []
    for predict, override in trials:
        if override.partition("=")[0] in named_fields:
            continue
        try:
            row = predict(override)
        except ValueError:
            continue
        if row is not None and not row.too_full:
            gains.append(_gain(override, predict.__name__, proposed, row))
    return gains


def _tradeable_settings(recipe: Recipe) -> list[str]:
    assert recipe.model.lora is not None
    return [
        f"model.lora.r={recipe.model.lora.r}",
        f"model.expert_quantization={recipe.model.expert_quantization}",
        f"data.packing={str(recipe.data.packing).lower()}",
    ]


def _gain(override: str, command: str, proposed: PlanRow, row: PlanRow) -> Gain:
    saving = (proposed.usd_per_billion_tokens or 0.0) / (row.usd_per_billion_tokens or math.inf)
    return Gain(override, command, row.tokens_per_s / proposed.tokens_per_s, saving)


@contextlib.contextmanager
def _without_advice() -> Iterator[None]:
    """Skip the parts of `init` that do not affect its recipe."""
    advice = (
        "init_alternatives",
        "same_mode_alternatives",
        "launch_alternatives",
        "tradeoffs",
        "mode_tradeoffs",
    )
    silent = {name: lambda *_: () for name in advice}
    with (
        mock.patch.multiple(plan, best_single_cluster=lambda *_: None, **silent),
        mock.patch("moe_fragment.starter.proposal.review_recipe", return_value=None),
    ):
        yield


@contextlib.contextmanager
def remembered_inputs() -> Iterator[None]:
    """Sample each dataset, build each model and run each search only once. All models must share a tokenizer."""

    def remember(module: Any, name: str, key: Callable[..., object]) -> Any:
        function = getattr(module, name)
        results: dict[object, Any] = {}

        @functools.wraps(function)
        def remembered(*arguments: Any) -> Any:
            if (wanted := key(*arguments)) not in results:
                results[wanted] = function(*arguments)
            return results[wanted]

        return mock.patch.object(module, name, remembered)

    def data_key(recipe: Recipe) -> str:
        return repr(recipe.data.domains)

    def model_key(_: Recipe, settings: Any) -> object:
        return settings.pretrained, repr(settings.config)

    def search_key(job: Any, fleet: Any, scope: Any) -> object:
        return job, repr(fleet), scope

    with (
        mock.patch.object(plan, "describe_missing_hardware", return_value=""),
        remember(base_model, "open_base", model_key),
        remember(model_builder, "open_base", model_key),
        remember(plan, "read_sample", data_key),
        remember(finetune, "preference_datasets", data_key),
        remember(finetune, "build_meta_model", lambda config, attention: (id(config), attention)),
        remember(plan, "scope_of", lambda recipe: (recipe.model.pretrained, repr(recipe.fabric))),
        remember(variants, "rank_plans", search_key),
    ):
        yield


def run_case(model: str, fleet: str, data: str) -> dict[str, Any]:
    """Return what `init` proposes for a case, and the greatest gain that it does not name."""
    request = make_request(model, fleet, data)
    try:
        proposal = finetune.propose(request)
    except ValueError as error:
        return {"refused": str(error)}
    gains = unnamed_gains(request, proposal)
    best = max(gains, key=lambda gain: gain.factor)
    return {
        "output": list(summary_lines(proposal)),
        "time_s": estimates(proposal)["time_s"],
        "compared": len(gains),
        "factor": best.factor,
        "override": f"{best.command} {best.override}",
    }


def write_inputs(configs: Path, datasets: Path) -> None:
    """Write the models without weights, the fleets and the data to the working directory."""
    for model in MODELS:
        load_tokenizer("bytes").save_pretrained(model)
        if model == REFERENCE_MODEL:
            AutoConfig.for_model(**SHAPES[GRANITE], dtype="bfloat16").save_pretrained(model)
        else:
            shutil.copyfile(configs / f"{model.replace('/', '--')}.json", Path(model, "config.json"))
    write_topologies(Path())
    shutil.copyfile(datasets / "snips" / "train.jsonl", "snips.jsonl")
    write_chats(Path("short.jsonl"), rows=200_000, longest=60)
    generator = random.Random(0)
    with Path("long.jsonl").open("w") as file:
        for index in range(20_000):
            length = min(5000, round(generator.lognormvariate(math.log(800), 0.8)))
            file.write(json.dumps({"prompt": f"{index}?", "completion": "x" * max(1, length)}) + "\n")


def report(results: Sequence[dict[str, Any]]) -> bool:
    """Print the totals and the cases above the limit. Return whether there are none."""
    planned = [result for result in results if "refused" not in result]
    for result in planned:
        if result["factor"] > LIMIT:
            print(f"above the limit: {result['case']}: {result['factor']:.2f} with {result['override']}")
    worst = max(planned, key=lambda result: result["factor"])
    print(
        f"{len(results)} cases, {len(planned)} planned, {sum(result['compared'] for result in planned):,} overrides "
        f"compared in {sum(result['cpu_s'] for result in results) / 60:.1f} CPU minutes; greatest unnamed gain "
        f"{worst['factor']:.2f} ({worst['case']}: {worst['override']})"
    )
    return worst["factor"] <= LIMIT


def main() -> None:
    """Run the cases that --out lacks, and exit with 1 if any exceeds the limit."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "configs", type=Path, help="folder of published configurations, named OWNER--MODEL.json"
    )
    parser.add_argument("data", type=Path, help="folder with snips/train.jsonl")
    parser.add_argument("--out", type=Path, default=Path("overrides.jsonl"), help="one result per line")
    parser.add_argument(
        "--only", nargs="+", default=[""], help="run the cases whose names contain one of these"
    )
    options = parser.parse_args()
    out = options.out.absolute()
    folders = (options.configs.absolute(), options.data.absolute())
    results = [json.loads(line) for line in out.read_text().splitlines()] if out.exists() else []
    finished = {result["case"] for result in results}
    with tempfile.TemporaryDirectory() as home, contextlib.chdir(home), remembered_inputs():
        write_inputs(*folders)
        for model, fleet, data in itertools.product(MODELS, FLEETS, DATASETS):
            case = f"{model} {fleet} {data}"
            if case in finished or not any(part in case for part in options.only):
                continue
            started_s = time.process_time()
            result = {"case": case, **run_case(os.path.abspath(model), fleet, f"{data}.jsonl")}
            result["cpu_s"] = time.process_time() - started_s
            results.append(result)
            with out.open("a") as file:
                file.write(json.dumps(result) + "\n")
            print(f"{case}: {result.get('factor') or result['refused']}", flush=True)
    raise SystemExit(0 if report(results) else 1)


if __name__ == "__main__":
    main()
