"""The `moe-fragment plan` command. Heavy imports are deferred to keep `--help` fast."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from moe_fragment.commands import Json, Overrides, print_json, shipped_or_file
from moe_fragment.shipped import shipped
from moe_fragment.units import parse_duration, parse_size

if TYPE_CHECKING:
    from moe_fragment.planning.query import PlanQuery
    from moe_fragment.planning.shape import ModelShape
    from moe_fragment.settings.recipe import Recipe


class PlanDtype(StrEnum):
    """The values of `--dtype`."""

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
            help="A catalogue name, hub name, model directory or config.json. Default: the recipe's model.",
        ),
    ] = None,
    topology: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE|NAME",
            help=f"Topology file or built-in topology ({', '.join(shipped('topology'))}). Default: the recipe's.",
            autocompletion=shipped_or_file("topology"),
        ),
    ] = None,
    sequence_length: Annotated[int | None, typer.Option(help="Tokens per sequence.")] = None,
    batch: Annotated[int | None, typer.Option(help="Global batch size in sequences.")] = None,
    tokens: Annotated[
        float | None, typer.Option(help="Total training tokens, such as 1e12, to estimate duration and cost.")
    ] = None,
    budget: Annotated[
        float | None, typer.Option(metavar="USD", help="Maximum cost of the run, for GPUs and traffic.")
    ] = None,
    deadline: Annotated[
        str | None, typer.Option(metavar="DURATION", help="Maximum duration of the run, such as '30 days'.")
    ] = None,
    dtype: Annotated[
        PlanDtype | None,
        typer.Option(
            case_sensitive=False,
            help="Compute dtype; fp8 applies to matmuls only. Default: the recipe's, or bf16.",
        ),
    ] = None,
    recompute: Annotated[
        bool | None,
        typer.Option(
            "--recompute/--no-recompute", help="Use activation checkpointing. Default: the search chooses."
        ),
    ] = None,
    offload: Annotated[
        bool | None,
        typer.Option(
            "--offload/--no-offload",
            help="Offload the optimizer to host memory. Default: the search chooses.",
        ),
    ] = None,
    objective: Annotated[
        Objective, typer.Option(case_sensitive=False, help="Rank by time or by cost to reach the same loss.")
    ] = Objective.fastest,
    strategy: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Consider only this sync strategy, such as diloco or pipeline. Repeatable.",
        ),
    ] = None,
    exchange: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODE",
            help=(
                "Consider only this way to use remote experts: tokens (dispatch them), weights (fetch the "
                "experts) or local (skip remote experts). Repeatable."
            ),
        ),
    ] = None,
    token_rows: Annotated[
        str | None,
        typer.Option(
            "--dispatch-quantization",
            "--token-rows",
            metavar="LEVEL",
            help="Quantize activations sent between clusters: none, int8_bf16, int8 or int4_int8.",
        ),
    ] = None,
    link_bytes: Annotated[
        str | None,
        typer.Option(
            "--traffic-budget",
            "--link-bytes",
            metavar="SIZE",
            help="Limit token traffic per link and step, such as 500GB.",
        ),
    ] = None,
    launchable: Annotated[
        bool,
        typer.Option("--launchable", help="Exclude accelerators that the `launch` command does not support."),
    ] = False,
    together: Annotated[
        bool, typer.Option("--together", help="Use every cluster, even if a subset would be faster.")
    ] = False,
    rows: Annotated[
        int, typer.Option(min=1, help="Number of top plans to list, in addition to baselines.")
    ] = 12,
    verbose: Annotated[
        bool, typer.Option("--verbose", help="Show the details of every listed plan.")
    ] = False,
    explain: Annotated[
        bool,
        typer.Option("--explain", help="Break down the best plan's time, traffic and memory, with sources."),
    ] = False,
    write: Annotated[
        Path | None,
        typer.Option(
            metavar="RECIPE.yaml",
            help="Write a recipe for the best plan that `launch` can run. Needs a RECIPE or a pretrained --model.",
        ),
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(metavar="TRACE.json", help="Write a Perfetto trace of the best plan's first steps."),
    ] = None,
    streams: Annotated[
        int | None,
        typer.Option(
            min=1, help="TCP connections per rail and peer cluster. Default: the same as in training."
        ),
    ] = None,
    mfu: Annotated[
        float | None,
        typer.Option(help="Assume this model FLOPs utilisation (0 to 1) for unmeasured clusters."),
    ] = None,
    accelerators: Annotated[
        Path | None, typer.Option(help="YAML file that extends the accelerator catalogue.")
    ] = None,
    links: Annotated[
        Path | None, typer.Option(help="YAML file that extends the catalogue of inter-region links.")
    ] = None,
    models: Annotated[Path | None, typer.Option(help="YAML file that extends the model catalogue.")] = None,
    check: Annotated[
        Path | None,
        typer.Option(
            "--check",
            metavar="CASES.json",
            help="Instead of planning, compare the cost model with the measurements in this file.",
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
            "needs a RECIPE, or a hub name or directory as --model", param_hint="--write"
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
            raise ValueError(f"{result.advice[0]}; no recipe was written")
        if result.best_launchable is None:
            reason = next(iter(result.launch_warnings), "No plan fits in memory")
            raise ValueError(f"{reason}; no recipe was written")
        write_recipe(
            result.best_launchable, query.full_topology(), write, loaded, pretrained=query.pretrained
        )
    if trace is not None:
        write_trace(result.best, trace)
    if as_json:
        print_json(plan_json(result))
    else:
        print_plan(result, shown=rows, verbose=verbose, explain=explain)


def _apply_recipe(query: PlanQuery, path: Path, overrides: list[str]) -> tuple[PlanQuery, Recipe]:
    """Load the recipe, apply a pretrained `--model` to it, and use it to fill in the planner query."""
    from moe_fragment.settings.recipe import Recipe
    from moe_fragment.train.preflight.planner_inputs import job_from_recipe, with_pretrained

    recipe = Recipe.load(path, overrides)
    if recipe.model.is_partly_frozen:
        query = query.with_weights()
    if query.pretrained is not None:
        recipe = with_pretrained(recipe, query.pretrained)
    job = job_from_recipe(recipe, query.full_topology() if query.topology else None)
    query = query.with_recipe(job, recipe.fleet(), emulated=recipe.fabric.emulate)
    return replace(query, streams=query.streams or recipe.fabric.streams), recipe


def _parsed(parse: Callable[[str], float], text: str | None, option: str) -> float | None:
    try:
        return None if text is None else float(parse(text))
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def _describe(config: Mapping[str, Any]) -> ModelShape | None:
    from moe_fragment.models.shape import shape_of_dict  # Imports torch, which is otherwise not needed.

    return shape_of_dict(config)
