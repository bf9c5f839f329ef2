"""`moe-fragment plan`. Heavy imports happen inside, so that `--help` is immediate."""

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
    """Number formats a plan can be for."""

    bf16 = "bf16"
    fp16 = "fp16"
    fp32 = "fp32"
    fp8 = "fp8"


class Objective(StrEnum):
    """What plans are ranked by."""

    fastest = "fastest"
    cheapest = "cheapest"


def plan(
    recipe: Annotated[
        Path | None,
        typer.Argument(
            metavar="RECIPE",
            help="Whose model, batch and topology are planned for: as for launch.",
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
            help="Instead of the recipe's, required without one: a YAML file, or a shipped one: "
            f"{', '.join(shipped('topology'))}.",
            autocompletion=shipped_or_file("topology"),
        ),
    ] = None,
    sequence_length: Annotated[int | None, typer.Option(help="Tokens per sequence.")] = None,
    batch: Annotated[int | None, typer.Option(help="Sequences per step of the whole fleet.")] = None,
    tokens: Annotated[
        float | None, typer.Option(help="To train on, such as 1e12, for hours and dollars of the run.")
    ] = None,
    budget: Annotated[
        float | None, typer.Option(metavar="USD", help="What those tokens may cost, rent and traffic.")
    ] = None,
    deadline: Annotated[
        str | None, typer.Option(metavar="DURATION", help="How long they may take, such as '30 days'.")
    ] = None,
    dtype: Annotated[
        PlanDtype | None,
        typer.Option(
            case_sensitive=False,
            help="Number format; default bf16, or the recipe's. fp8: matrix products only.",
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
        Objective, typer.Option(case_sensitive=False, help="What to rank by, per token and loss reached.")
    ] = Objective.fastest,
    strategy: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Only this way to keep the trunk in sync, such as diloco or pipeline; may be repeated.",
        ),
    ] = None,
    exchange: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODE",
            help="Only this exchange for experts elsewhere: tokens, weights or local; may be repeated.",
        ),
    ] = None,
    token_rows: Annotated[
        str | None,
        typer.Option(
            metavar="LEVEL",
            help="Bits of tokens that travel, as experts.rows or chain.rows: exact, safe, half or deep.",
        ),
    ] = None,
    link_bytes: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE", help="What they may take of each link in a step, as experts.link_bytes: 500GB."
        ),
    ] = None,
    launchable: Annotated[
        bool, typer.Option("--launchable", help="Leave out accelerators that launch cannot use.")
    ] = False,
    together: Annotated[
        bool, typer.Option("--together", help="Leave no cluster out, even where that would be faster.")
    ] = False,
    rows: Annotated[int, typer.Option(min=1, help="Rows of the table.")] = 12,
    explain: Annotated[
        bool,
        typer.Option("--explain", help="Show the terms of the best row, and where every figure is from."),
    ] = False,
    write: Annotated[
        Path | None,
        typer.Option(
            metavar="RECIPE.yaml",
            help="Write the best recipe that launch runs; needs a RECIPE or a pretrained --model.",
        ),
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(metavar="TRACE.json", help="Write the first steps of the best row for ui.perfetto.dev."),
    ] = None,
    streams: Annotated[
        int | None,
        typer.Option(min=1, help="TCP streams per rail and peer. Default: as many as launch opens."),
    ] = None,
    mfu: Annotated[
        float | None, typer.Option(help="Model FLOP/s over the data sheet's, for clusters nobody measured.")
    ] = None,
    accelerators: Annotated[
        Path | None, typer.Option(help="Rows of your own (YAML) for the catalogue of accelerators.")
    ] = None,
    links: Annotated[
        Path | None, typer.Option(help="Rows of your own (YAML) for the catalogue of links.")
    ] = None,
    models: Annotated[
        Path | None, typer.Option(help="Rows of your own (YAML) for the catalogue of models.")
    ] = None,
    check: Annotated[
        Path | None,
        typer.Option(
            "--check",
            metavar="CASES.json",
            help="Plan nothing: check the cost model against a file of published figures.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Rank ways to train a model on a fleet, before it is started.

    Placement, trunk sync, exchange of tokens, and layout inside clusters are searched; the best are simulated. A row
    has seconds per step, tokens per second, traffic, memory, loss penalty and price, and a sentence of why.

    \b
      moe-fragment plan my-run --explain
      moe-fragment plan --model DeepSeek-V3 --topology metro \\
        --batch 2048 --sequence-length 4096 --tokens 1e12 --deadline '60 days'

    With --check it prints predicted, published, error, tolerance, and a count per kind; misses are no failure.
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
    from moe_fragment.planning.search.render import as_json as plan_json
    from moe_fragment.planning.search.render import print_plan

    question = PlanQuery(
        model=model,
        topology=topology,
        sequence_length=sequence_length,
        batch=batch,
        tokens=tokens,
        budget_usd=budget,
        deadline_s=_parsed(parse_duration, deadline, "--deadline"),
        dtype=None if dtype is None else dtype.value,
        rows=token_rows and token_rows.lower(),
        link_bytes=_parsed(parse_size, link_bytes, "--link-bytes"),
        streams=streams,
        mfu=mfu,
        own_accelerators=accelerators,
        own_links=links,
        own_models=models,
        describe=_describe,
    )
    loaded = None
    if write is not None:
        question = question.with_weights()
    if recipe is not None:
        question, loaded = _ask_about_recipe(question, recipe, overrides or [])
    if write is not None and loaded is None and question.pretrained is None:
        raise typer.BadParameter(
            "needs a RECIPE, or a hub name or directory as --model", param_hint="--write"
        )
    if write is not None:
        from moe_fragment.planning.search.recipe_writer import new_file

        new_file(write)
    found = question.plan(
        objective=objective.value,
        strategies=[name.lower() for name in strategy or ()],
        exchange=[name.lower() for name in exchange or ()],
        launchable=launchable,
        together=together,
        recompute=recompute,
        offload=offload,
    )
    if write is not None:
        from moe_fragment.planning.search.recipe_writer import write_recipe

        if found.best.excess > 1:
            raise ValueError(f"{found.advice[0]}; no recipe was written")
        if found.launched is None:
            why = next(iter(found.unlaunched), "None of the plans fits")
            raise ValueError(f"{why}; no recipe was written")
        write_recipe(found.launched, question.whole(), write, loaded, pretrained=question.pretrained)
    if trace is not None:
        write_trace(found.best, trace)
    if as_json:
        print_json(plan_json(found))
    else:
        print_plan(found, shown=rows, explain=explain)


def _ask_about_recipe(question: PlanQuery, path: Path, overrides: list[str]) -> tuple[PlanQuery, Recipe]:
    """Load the recipe, apply a pretrained `--model` to it, and complete the question from it."""
    from moe_fragment.settings.recipe import Recipe
    from moe_fragment.train.preflight.planner_inputs import job_of, with_pretrained

    recipe = Recipe.load(path, overrides)
    if recipe.model.is_partly_frozen:
        question = question.with_weights()
    if question.pretrained is not None:
        recipe = with_pretrained(recipe, question.pretrained)
    job = job_of(recipe, question.whole() if question.topology else None)
    question = question.over(job, recipe.fleet(), emulated=recipe.fabric.emulate)
    return replace(question, streams=question.streams or recipe.fabric.streams), recipe


def _parsed(parse: Callable[[str], float], text: str | None, option: str) -> float | None:
    try:
        return None if text is None else float(parse(text))
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def _describe(config: Mapping[str, Any]) -> ModelShape | None:
    from moe_fragment.models.shape import shape_of_dict  # torch, which plans need for nothing else

    return shape_of_dict(config)
