"""The arguments and options of `plan`, with their help texts."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from moe_fragment.commands import shipped_or_file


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


RecipeFile = Annotated[
    Path | None,
    typer.Argument(
        metavar="RECIPE",
        help="Recipe file or built-in recipe that provides the model, batch size and topology.",
        autocompletion=shipped_or_file("recipe"),
    ),
]
Model = Annotated[
    str | None,
    typer.Option(
        metavar="NAME|PATH",
        help="Model to plan for: a name from the planner's built-in list (such as DeepSeek-V3), a Hugging "
        "Face Hub name, a model directory or a config.json. No weights are read. Default: the recipe's "
        "model.",
    ),
]
TopologyFile = Annotated[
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
]
SequenceLength = Annotated[
    int | None, typer.Option(help="Tokens per training sequence. Required unless a RECIPE provides it.")
]
Batch = Annotated[
    int | None,
    typer.Option(
        help="Sequences per optimizer step, summed over all clusters. Required unless a RECIPE provides it."
    ),
]
Tokens = Annotated[
    float | None, typer.Option(help="Total training tokens, such as 1e12, to estimate duration and cost.")
]
Budget = Annotated[
    float | None,
    typer.Option(
        metavar="USD",
        help="Maximum cost, for GPUs and network traffic, of training on --tokens tokens (default: the "
        "recipe's total). Plans within the budget are ranked first.",
    ),
]
Deadline = Annotated[
    str | None,
    typer.Option(
        metavar="DURATION",
        help="Maximum time, such as '30 days', for training on --tokens tokens (default: the recipe's "
        "total). Plans that meet the deadline are ranked first.",
    ),
]
Dtype = Annotated[
    PlanDtype | None,
    typer.Option(
        case_sensitive=False,
        help="Training precision to assume: bf16 (bfloat16), fp16 (float16), fp32 (float32) or fp8 (8-bit "
        "matmuls, otherwise bf16). Only bf16 and fp32 plans can be launched. Default: the recipe's, or "
        "bf16.",
    ),
]
Recompute = Annotated[
    bool | None,
    typer.Option(
        "--recompute/--no-recompute",
        help="Recompute all layers or nothing in the backward pass. Default: each plan gets the fastest level of "
        "activation checkpointing that fits.",
    ),
]
Offload = Annotated[
    bool | None,
    typer.Option(
        "--offload/--no-offload",
        help="Require or forbid offloading the optimizer to CPU memory (ZeRO-Offload). Default: the planner "
        "decides for each plan.",
    ),
]
RankBy = Annotated[
    Objective,
    typer.Option(
        case_sensitive=False,
        help="How to rank plans: fastest (least time to reach the same loss) or cheapest (lowest cost to "
        "reach it; needs a price for every cluster).",
    ),
]
Strategy = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME",
        help="Consider only this strategy for training across clusters. Repeat the option to allow "
        "several. Default: all. `allreduce` averages gradients in every step. `butterfly` averages "
        "gradients through pairwise exchanges. `local_sgd` averages parameters every few steps. "
        "`overlapped_local_sgd` does so while training continues, and is planned only for LoRA. "
        "`diloco` adds an outer optimizer to local SGD. `streaming_diloco` syncs one part of the "
        "model at a time while training continues. `decoupled` sends one part at a time to a server "
        "asynchronously. `parameter_server` sends the whole trunk to a server asynchronously. "
        "`pipeline` splits the layers among clusters.",
    ),
]
Exchange = Annotated[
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
]
DispatchQuantization = Annotated[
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
]
TrafficBudget = Annotated[
    str | None,
    typer.Option(
        "--traffic-budget",
        "--link-bytes",
        metavar="SIZE",
        help="Assume this limit on the traffic to and from experts on other clusters, such as 500GB. The "
        "limit applies per training step to each direction of each link. To stay within the limit, "
        "tokens skip the remote experts that contribute least.",
    ),
]
Launchable = Annotated[
    bool,
    typer.Option(
        "--launchable",
        help="Leave out clusters that `moe-fragment launch` cannot train on: those with accelerators other "
        "than NVIDIA or AMD GPUs.",
    ),
]
Together = Annotated[
    bool, typer.Option("--together", help="Use every cluster, even if a subset would be faster.")
]
Rows = Annotated[
    int,
    typer.Option(
        min=1,
        help="Number of best plans to list. Standard setups, such as a single cluster or plain all-reduce, "
        "are added for comparison.",
    ),
]
Verbose = Annotated[
    bool,
    typer.Option(
        "--verbose",
        help="Show expert placement, parallelism, speed, memory and traffic in full for every listed plan, "
        "as for the best one.",
    ),
]
Explain = Annotated[
    bool,
    typer.Option(
        "--explain",
        help="Break down the best plan's step time, traffic and memory, and say where the assumed hardware "
        "figures come from.",
    ),
]
Write = Annotated[
    Path | None,
    typer.Option(
        metavar="RECIPE.yaml",
        help="Write the best plan that `moe-fragment launch` supports to this new recipe file. Requires the "
        "RECIPE argument, or --model with a Hugging Face Hub name or model directory.",
    ),
]
Trace = Annotated[
    Path | None,
    typer.Option(
        metavar="TRACE.json",
        help="Write a simulated timeline of the best plan's first training steps to this file, for the "
        "Perfetto trace viewer.",
    ),
]
Streams = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="Assume this many parallel TCP connections between two gateways; high-latency links need "
        "several. Default: the recipe's fabric.streams, or up to 16, depending on the link's bandwidth "
        "and round-trip time.",
    ),
]
Mfu = Annotated[
    float | None,
    typer.Option(
        help="Assume this model FLOPs utilisation (0 to 1) for clusters whose speed has not been recorded in "
        "the topology by `moe-fragment profile`. Default: estimated from the GPU type."
    ),
]
AcceleratorsFile = Annotated[
    Path | None,
    typer.Option(
        help="YAML file that adds to or overrides the planner's data on accelerators (FLOP/s, memory and "
        "price). For the format, see accelerators.yaml in moe_fragment/planning/catalogue."
    ),
]
LinksFile = Annotated[
    Path | None,
    typer.Option(
        help="YAML file that adds to or overrides the planner's data on links between cloud regions (speed "
        "and price per GB). For the format, see moe_fragment/planning/catalogue/links.yaml."
    ),
]
ModelsFile = Annotated[
    Path | None,
    typer.Option(
        help="YAML file that adds to or overrides the planner's data on model architectures, which --model "
        "selects by name. For the format, see moe_fragment/planning/catalogue/models.yaml."
    ),
]
Check = Annotated[
    Path | None,
    typer.Option(
        "--check",
        metavar="CASES.json",
        help="Instead of planning, test the planner's accuracy by comparing its predictions with the "
        "measured results in this JSON file. For the format, see docs/reference/planner.md.",
    ),
]


def parse_quantity(parse: Callable[[str], float], text: str | None, option: str) -> float | None:
    """Parse the value of an option that has a unit. An invalid value raises a usage error that names `option`."""
    try:
        return None if text is None else float(parse(text))
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None
