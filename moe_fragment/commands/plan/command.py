"""The steps of `plan`: build the query, search, write the requested files and print the result."""

from __future__ import annotations

from dataclasses import replace

from moe_fragment.commands import Json, Overrides, print_json
from moe_fragment.commands.plan import options
from moe_fragment.commands.plan.advice import recipe_advice
from moe_fragment.commands.plan.check import check_predictions
from moe_fragment.commands.plan.inputs import apply_recipe, describe_model
from moe_fragment.commands.plan.write import check_writable, write_best
from moe_fragment.units import parse_duration, parse_size


def plan(
    recipe: options.RecipeFile = None,
    overrides: Overrides = None,
    model: options.Model = None,
    topology: options.TopologyFile = None,
    sequence_length: options.SequenceLength = None,
    batch: options.Batch = None,
    tokens: options.Tokens = None,
    budget: options.Budget = None,
    deadline: options.Deadline = None,
    dtype: options.Dtype = None,
    recompute: options.Recompute = None,
    offload: options.Offload = None,
    objective: options.RankBy = options.Objective.fastest,
    strategy: options.Strategy = None,
    exchange: options.Exchange = None,
    dispatch_quantization: options.DispatchQuantization = None,
    traffic_budget: options.TrafficBudget = None,
    launchable: options.Launchable = False,
    together: options.Together = False,
    rows: options.Rows = 12,
    verbose: options.Verbose = False,
    explain: options.Explain = False,
    write: options.Write = None,
    trace: options.Trace = None,
    streams: options.Streams = None,
    mfu: options.Mfu = None,
    accelerators: options.AcceleratorsFile = None,
    links: options.LinksFile = None,
    models: options.ModelsFile = None,
    check: options.Check = None,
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
        check_predictions(check, as_json=as_json)
        return
    from moe_fragment.planning.query import PlanQuery, write_trace
    from moe_fragment.planning.search.render import as_json as plan_json
    from moe_fragment.planning.search.render import print_plan

    query = PlanQuery(
        model=model,
        topology=topology,
        sequence_length=sequence_length,
        batch=batch,
        tokens=tokens,
        budget_usd=budget,
        deadline_s=options.parse_quantity(parse_duration, deadline, "--deadline"),
        dtype=None if dtype is None else dtype.value,
        dispatch_quantization=dispatch_quantization and dispatch_quantization.lower(),
        traffic_budget=options.parse_quantity(parse_size, traffic_budget, "--traffic-budget"),
        streams=streams,
        mfu=mfu,
        own_accelerators=accelerators,
        own_links=links,
        own_models=models,
        describe=describe_model,
    )
    loaded = None
    if write is not None:
        query = query.with_weights()
    if recipe is not None:
        query, loaded = apply_recipe(query, recipe, overrides or [])
    if write is not None:
        check_writable(write, query, loaded)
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
        write_best(result, write, query, loaded)
    if loaded is not None and query.job is not None and model is None and topology is None:
        result = replace(result, advice=(*result.advice, *recipe_advice(loaded, query.job)))
    if trace is not None:
        write_trace(result.best, trace)
    if as_json:
        print_json(plan_json(result))
    else:
        print_plan(result, shown=rows, verbose=verbose, explain=explain)
