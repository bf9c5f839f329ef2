"""The `moe-fragment plan` command. Heavy imports are deferred to keep `--help` fast."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from moe_fragment.commands import Json, Overrides, print_json, shipped_or_file
from moe_fragment.units import parse_duration, parse_size

if TYPE_CHECKING:
    from moe_fragment.planning.job import Job
    from moe_fragment.planning.query import PlanQuery
    from moe_fragment.planning.shape import ModelShape
    from moe_fragment.settings.recipe import Recipe


class PlanDtype(StrEnum):
    """The values of `--dtype`: the precision in which the planned run computes."""

    bf16 = "bf16"
    fp16 = "fp16"
    fp32 = "fp32"
    fp8 = "fp8"


class Objective(StrEnum):
    """The values of `--objective`, by which plans are ranked."""

    fastest = "fastest"
    cheapest = "cheapest"


def plan(
    recipe: Annotated[
        Path | None,
        typer.Argument(
            metavar="RECIPE",
            help="Recipe file or built-in recipe that provides the model, batch size and topology.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ] = None,
    overrides: Overrides = None,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|PATH",
            help="Model to plan for: a name from the planner's built-in list (such as DeepSeek-V3), a Hugging "
            "Face Hub name, a model directory or a config.json. No weights are read. Default: the recipe's "
            "model.",
        ),
    ] = None,
    topology: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE|NAME",
            help="YAML file that describes the clusters and their links, or the name of a built-in example. "
            "Default: the recipe's topology. Three examples describe GPU fleets. `metro` has two data "
            "centers 40 km apart. `three-regions` has one cluster per region. `campus-and-spot` has a "
            "university cluster and overseas spot instances. The other examples run on this machine. "
            "`two-local`, `three-local` and `four-local` have one rank per cluster. `two-by-two` has two "
            "clusters of two ranks. `two-plus-one` has a two-rank and a one-rank cluster.",
            autocompletion=shipped_or_file("topology"),
        ),
    ] = None,
    sequence_length: Annotated[
        int | None, typer.Option(help="Tokens per training sequence. Required unless a RECIPE provides it.")
    ] = None,
    batch: Annotated[
        int | None,
        typer.Option(
            help="Sequences per optimizer step, summed over all clusters. Required unless a RECIPE provides it."
        ),
    ] = None,
    tokens: Annotated[
        float | None, typer.Option(help="Total training tokens, such as 1e12, to estimate duration and cost.")
    ] = None,
    budget: Annotated[
        float | None,
        typer.Option(
            metavar="USD",
            help="Maximum cost, for GPUs and network traffic, of training on --tokens tokens (default: the "
            "recipe's total). Plans within the budget are ranked first.",
        ),
    ] = None,
    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Maximum time, such as '30 days', for training on --tokens tokens (default: the recipe's "
            "total). Plans that meet the deadline are ranked first.",
        ),
    ] = None,
    dtype: Annotated[
        PlanDtype | None,
        typer.Option(
            case_sensitive=False,
            help="Training precision to assume: bf16 (bfloat16), fp16 (float16), fp32 (float32) or fp8 (8-bit "
            "matmuls, otherwise bf16). Only bf16 and fp32 plans can be launched. Default: the recipe's, or "
            "bf16.",
        ),
    ] = None,
    recompute: Annotated[
        bool | None,
        typer.Option(
            "--recompute/--no-recompute",
            help="Require or forbid activation checkpointing, which trades compute for memory. Default: the "
            "planner decides for each plan.",
        ),
    ] = None,
    offload: Annotated[
        bool | None,
        typer.Option(
            "--offload/--no-offload",
            help="Require or forbid offloading the optimizer to CPU memory (ZeRO-Offload). Default: the planner "
            "decides for each plan.",
        ),
    ] = None,
    objective: Annotated[
        Objective,
        typer.Option(
            case_sensitive=False,
            help="How to rank plans: fastest (least time to reach the same loss) or cheapest (lowest cost to "
            "reach it; needs a price for every cluster).",
        ),
    ] = Objective.fastest,
    strategy: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Consider only this strategy for training across clusters. Repeat the option to allow "
            "several. Default: all. `allreduce` averages gradients in every step. `butterfly` averages "
            "gradients through pairwise exchanges. `local_sgd` averages parameters every few steps. "
            "`diloco` adds an outer optimizer to local SGD. `streaming_diloco` syncs one part of the "
            "model at a time while training continues. `decoupled` sends one part at a time to a server "
            "asynchronously. `parameter_server` sends the whole trunk to a server asynchronously. "
            "`pipeline` splits the layers among clusters.",
        ),
    ] = None,
    exchange: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODE",
            help=(
                "Consider only this way to use experts on other clusters. Repeat the option to allow several. "
                "Default: all. `tokens` sends tokens to the expert's cluster and gets the outputs back. "
                "`weights` fetches the expert's weights and runs the expert locally. `replicas` runs a "
                "read-only local copy, which is refreshed periodically. `local` never uses another cluster's "
                "experts. That restriction ruins a pretrained model unless every cluster holds all experts."
            ),
        ),
    ] = None,
    token_rows: Annotated[
        str | None,
        typer.Option(
            "--dispatch-quantization",
            "--token-rows",
            metavar="LEVEL",
            help="Quantization to assume for the inputs and outputs of experts on other clusters. `none` keeps "
            "the model's precision. `int8_bf16` sends int8 inputs and bf16 outputs, about 75% of the bf16 "
            "traffic. `int8` sends both in int8, about 50%. `int4_int8` sends int4 inputs and int8 "
            "outputs, about 40%.",
        ),
    ] = None,
    link_bytes: Annotated[
        str | None,
        typer.Option(
            "--traffic-budget",
            "--link-bytes",
            metavar="SIZE",
            help="Assume this limit on the traffic to and from experts on other clusters, such as 500GB. The "
            "limit applies per training step to each direction of each link. To stay within the limit, "
            "tokens skip the remote experts that contribute least.",
        ),
    ] = None,
    launchable: Annotated[
        bool,
        typer.Option(
            "--launchable",
            help="Leave out clusters that `moe-fragment launch` cannot train on: those with accelerators other "
            "than NVIDIA or AMD GPUs.",
        ),
    ] = False,
    together: Annotated[
        bool, typer.Option("--together", help="Use every cluster, even if a subset would be faster.")
    ] = False,
    rows: Annotated[
        int,
        typer.Option(
            min=1,
            help="Number of best plans to list. Standard setups, such as a single cluster or plain all-reduce, "
            "are added for comparison.",
        ),
    ] = 12,
    verbose: Annotated[
        bool,
        typer.Option(
            "--verbose",
            help="Show expert placement, parallelism, speed, memory and traffic in full for every listed plan, "
            "as for the best one.",
        ),
    ] = False,
    explain: Annotated[
        bool,
        typer.Option(
            "--explain",
            help="Break down the best plan's step time, traffic and memory, and say where the assumed hardware "
            "figures come from.",
        ),
    ] = False,
    write: Annotated[
        Path | None,
        typer.Option(
            metavar="RECIPE.yaml",
            help="Write the best plan that `moe-fragment launch` supports to this new recipe file. Requires the "
            "RECIPE argument, or --model with a Hugging Face Hub name or model directory.",
        ),
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(
            metavar="TRACE.json",
            help="Write a simulated timeline of the best plan's first training steps to this file, for the "
            "Perfetto trace viewer.",
        ),
    ] = None,
    streams: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Assume this many parallel TCP connections between two gateways; high-latency links need "
            "several. Default: the recipe's fabric.streams, or up to 16, depending on the link's bandwidth "
            "and round-trip time.",
        ),
    ] = None,
    mfu: Annotated[
        float | None,
        typer.Option(
            help="Assume this model FLOPs utilisation (0 to 1) for clusters whose speed has not been recorded in "
            "the topology by `moe-fragment profile`. Default: estimated from the GPU type."
        ),
    ] = None,
    accelerators: Annotated[
        Path | None,
        typer.Option(
            help="YAML file that adds to or overrides the planner's data on accelerators (FLOP/s, memory and "
            "price). For the format, see accelerators.yaml in moe_fragment/planning/catalogue."
        ),
    ] = None,
    links: Annotated[
        Path | None,
        typer.Option(
            help="YAML file that adds to or overrides the planner's data on links between cloud regions (speed "
            "and price per GB). For the format, see moe_fragment/planning/catalogue/links.yaml."
        ),
    ] = None,
    models: Annotated[
        Path | None,
        typer.Option(
            help="YAML file that adds to or overrides the planner's data on model architectures, which --model "
            "selects by name. For the format, see moe_fragment/planning/catalogue/models.yaml."
        ),
    ] = None,
    check: Annotated[
        Path | None,
        typer.Option(
            "--check",
            metavar="CASES.json",
            help="Instead of planning, test the planner's accuracy by comparing its predictions with the "
            "measured results in this JSON file. For the format, see docs/how-to/plan.md.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Recommend how to train a model on a fleet.

    Searches expert placements, sync strategies and intra-cluster parallelism, and simulates the best candidates.
    Prints the recommended plan, followed by one line per alternative. Does not start a run.

    \b
      moe-fragment plan my-run --explain
      moe-fragment plan --model DeepSeek-V3 --topology metro \\
        --batch 2048 --sequence-length 4096 --tokens 1e12 --deadline '60 days'

    With --check, predictions outside their tolerance are reported but do not change the exit status.
    """
    if check is not None:
        from moe_fragment.planning import check_file
        from moe_fragment.planning.check.render import as_json as check_json
        from moe_fragment.planning.check.render import print_check

        outcomes = check_file(check)
        if as_json:
            print_json(check_json(outcomes))
        else:
            print_check(outcomes)
        return
    from moe_fragment.planning.query import PlanQuery, write_trace
    from moe_fragment.planning.search.recipe_writer import new_file, write_recipe
    from moe_fragment.planning.search.render import as_json as plan_json
    from moe_fragment.planning.search.render import print_plan
    from moe_fragment.schema.errors import ConfigError

    query = PlanQuery(
        model=model,
        topology=topology,
        sequence_length=sequence_length,
        batch=batch,
        tokens=tokens,
        budget_usd=budget,
        deadline_s=_parsed(parse_duration, deadline, "--deadline"),
        dtype=None if dtype is None else dtype.value,
        rows=token_rows and token_rows.lower(),
        link_bytes=_parsed(parse_size, link_bytes, "--traffic-budget"),
        streams=streams,
        mfu=mfu,
        own_accelerators=accelerators,
        own_links=links,
        own_models=models,
        describe=_describe,
    )
    loaded = None
    if write is not None:
        query = query.with_weights()
    if recipe is not None:
        query, loaded = _apply_recipe(query, recipe, overrides or [])
    if write is not None and loaded is None and query.pretrained is None:
        raise typer.BadParameter(
            "needs a RECIPE argument to start from, or --model set to a Hugging Face Hub name or model "
            "directory",
            param_hint="--write",
        )
    if write is not None:
        new_file(write)
    result = query.plan(
        objective=objective.value,
        strategies=[name.lower() for name in strategy or ()],
        exchange=[name.lower() for name in exchange or ()],
        launchable=launchable,
        together=together,
        recompute=recompute,
        offload=offload,
    )
    if write is not None:
        if result.best.excess > 1:
            raise ConfigError(f"{result.advice[0]}; no recipe was written")
        if result.best_launchable is None:
            reason = next(iter(result.launch_warnings), "No plan fits in memory")
            raise ConfigError(f"{reason}; no recipe was written")
        write_recipe(
            result.best_launchable, query.full_topology(), write, loaded, pretrained=query.pretrained
        )
    if loaded is not None and query.job is not None and model is None and topology is None:
        result = replace(result, advice=(*result.advice, *_recipe_advice(loaded, query.job)))
    if trace is not None:
        write_trace(result.best, trace)
    if as_json:
        print_json(plan_json(result))
    else:
        print_plan(result, shown=rows, verbose=verbose, explain=explain)


def _apply_recipe(query: PlanQuery, path: Path, overrides: list[str]) -> tuple[PlanQuery, Recipe]:
    """Fill in the unset fields of `query` from the recipe file at `path`.

    Return the completed query and the loaded recipe. A pretrained model given with `--model` replaces the recipe's
    model.
    """
    from moe_fragment.settings.recipe import Recipe
    from moe_fragment.train.preflight.data_lengths import find_sample, with_lengths
    from moe_fragment.train.preflight.planner_inputs import job_from_recipe, with_pretrained

    recipe = Recipe.load(path, overrides)
    if recipe.model.is_partly_frozen:
        query = query.with_weights()
    if query.pretrained is not None:
        recipe = with_pretrained(recipe, query.pretrained)
    job = job_from_recipe(recipe, query.full_topology() if query.topology else None)
    job = with_lengths(job, recipe, find_sample(recipe))
    query = query.with_recipe(job, recipe.fleet(), emulated=recipe.fabric.emulate)
    return replace(query, streams=query.streams or recipe.fabric.streams), recipe


def _recipe_advice(recipe: Recipe, job: Job) -> list[str]:
    """Return notes and warnings about what happens if a cluster fails during training.

    They apply to the recipe as the user wrote it, which may differ from the recommended plan.
    """
    from moe_fragment.train.preflight.dry_run import recipe_forecast

    try:
        forecast = recipe_forecast(recipe, job)
    except ValueError as error:  # The plans replace the recipe's placement and layout, so they remain valid.
        return [f"The recipe as written cannot run: {error}"]
    return [
        *(f"With the recipe as written, {note}" for note in forecast.notes),
        *(f"Warning: with the recipe as written, {problem}; {fix}" for problem, fix in forecast.warnings),
    ]


def _parsed(parse: Callable[[str], float], text: str | None, option: str) -> float | None:
    try:
        return None if text is None else float(parse(text))
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def _describe(config: Mapping[str, Any]) -> ModelShape | None:
    from moe_fragment.models.shape import shape_of_dict  # Imports torch, which is otherwise not needed.

    return shape_of_dict(config)
