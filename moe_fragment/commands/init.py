"""`moe-fragment init`: writes a recipe, a topology and a DeepSpeed configuration to start from."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from moe_fragment.commands import Json, Overrides, print_json, print_warnings, shipped_or_file
from moe_fragment.commands.export import parse_step
from moe_fragment.import_speedup import heavy_imports
from moe_fragment.shipped import RECIPE_FILE, home
from moe_fragment.starter.data_option import parse_data

if TYPE_CHECKING:
    from moe_fragment.starter.proposal import Proposal
    from moe_fragment.starter.request import Request

DEFAULT_MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
_DEFAULT_NAME = "first"
_SAMPLE = "sample.jsonl"
_TOKENIZER = "tokenizer"
_FILES = (RECIPE_FILE, "deepspeed.json", "topology.yaml")


@dataclass(frozen=True)
class Outcome:
    """The files that `init` has written, the recipe first, and what it reports about them."""

    written: list[Path]
    estimates: Mapping[str, Any] = field(default_factory=dict)
    summary: Sequence[str] = ()
    notes: Sequence[str] = ()
    warnings: Sequence[str] = ()
    needs_jobs: bool = False


def init(
    directory: Annotated[
        Path,
        typer.Argument(
            metavar="DIRECTORY",
            help="Where to write the files; created if missing. Default: the current directory.",
            show_default=False,
        ),
    ] = Path(),
    as_json: Json = False,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="HUB_NAME|DIR|RUN",
            help="Pretrained MoE to fine-tune: a Hugging Face Hub name or a directory. For a peft adapter, a run "
            "directory or a run's address in a bucket, the recipe continues that adapter or model. "
            f"Default: {DEFAULT_MODEL}.",
        ),
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH[:WEIGHT]",
            help="Training data, such as JSONL, CSV, Parquet or text: a local file, directory or glob. A corpus for "
            "pre-training may also be a bucket prefix, a Hugging Face Hub dataset, or tokens of Megatron or llm.c. "
            "Repeat the option to mix datasets. Default: bundled sample conversations.",
        ),
    ] = None,
    cluster: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[WHERE:]GPUS[:spot]",
            help="A cluster to train on; repeat the option for each. WHERE is CLOUD:REGION, kubernetes[:CONTEXT], "
            "ssh:HOST[,HOST] or slurm[:HOST], and defaults to this machine. GPUS is a total such as 8xH100, "
            "4xA30:24GB for a GPU that the planner does not know, or cpu. Default: this machine's GPUs, or else two "
            "CPU clusters.",
        ),
    ] = None,
    topology: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE|NAME",
            help="YAML file that describes the clusters and their links, instead of --cluster.",
            autocompletion=shipped_or_file("topology"),
        ),
    ] = None,
    bucket: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Where to upload checkpoints, such as s3://my-bucket. Clusters in a cloud or on Kubernetes also "
            "communicate through it.",
        ),
    ] = None,
    overrides: Overrides = None,
    step: Annotated[
        str | None,
        typer.Option(
            metavar="STEP|best",
            help="Checkpoint to continue if --model is a run, or `best` for the lowest validation loss. Default: "
            "the newest.",
        ),
    ] = None,
    size: Annotated[
        str | None,
        typer.Option(
            metavar="PARAMETERS",
            help="Pre-train a new model with this many parameters in all, such as 500M or 30B.",
        ),
    ] = None,
    budget: Annotated[
        str | None,
        typer.Option(
            metavar="COST|TIME",
            help="Pre-train a new model within this cost or time, such as 5000USD or 10d. Without --size, it also "
            "decides the size.",
        ),
    ] = None,
) -> None:
    """Write a recipe for your model, data and machines.

    The recipe fine-tunes a pretrained MoE with LoRA, using DPO for preference pairs. The planner chooses its settings
    from a sample of the data, and predicts memory, time and cost. No base weights are downloaded, and no file is
    overwritten. With --size or --budget, it designs a new model for the links and memories of your machines, trains a
    tokenizer, and plans the pre-training. Without any option, the recipe is a small example.

    \b
      moe-fragment init tune --model Qwen/Qwen3-30B-A3B --data chats.jsonl
      moe-fragment init tune --data chats.jsonl --bucket s3://mine \\
        --cluster aws:us-west-2:8xH100:spot --cluster gcp:us-central1:4xA100
      moe-fragment init tune --data chats.jsonl model.lora.r=64 train.epochs=1
      moe-fragment init align --model runs/tune --step best --data pairs.jsonl
      moe-fragment init new --data text/ --size 30B --topology sites.yaml
      moe-fragment init new --data s3://mine/web:9 --data code/:1 --size 30B
    """
    if re.match(r"[a-z_]+(\.\w+)+=", str(directory)):
        raise typer.BadParameter(f"name a directory before the override {directory}", param_hint="DIRECTORY")
    if size is not None or budget is not None or (model is None and _asks_for_new_model(overrides or ())):
        if model is not None or step is not None:
            raise typer.BadParameter(
                "--size and --budget describe a new model; remove them, or --model and --step"
            )
        outcome = write_pretraining(
            directory,
            data,
            size=size,
            budget=budget,
            clusters=cluster or (),
            topology=topology,
            bucket=bucket,
            overrides=overrides or (),
        )
    elif cluster or overrides or any(option is not None for option in (model, data, topology, bucket, step)):
        outcome = write_finetune(
            directory,
            model,
            data,
            clusters=cluster or (),
            topology=topology,
            bucket=bucket,
            overrides=overrides or (),
            step=parse_step(step),
        )
    else:
        outcome = Outcome(write_starter(directory))
    if as_json:
        messages = {"notes": outcome.notes, "warnings": outcome.warnings}
        print_json(
            {"recipe": outcome.written[0], "written": outcome.written, **outcome.estimates, **messages}
        )
    else:
        _print_outcome(directory, outcome)
    print_warnings(outcome.warnings)


def _print_outcome(directory: Path, outcome: Outcome) -> None:
    for path in outcome.written:
        print(f"wrote {path}")
    if outcome.summary:
        print("", *outcome.summary, "", sep="\n")
    for note in outcome.notes:
        print(f"note: {note}")
    recipe = str(outcome.written[0] if directory == Path() else directory)
    argument = shlex.quote(f"./{recipe}" if recipe.startswith("-") else recipe)
    print(f"check: moe-fragment launch {argument} --dry-run")
    if outcome.needs_jobs:
        print(f"next: moe-fragment jobs {argument} --submit")
    else:
        print(f"next: moe-fragment launch {argument}")


def write_starter(directory: Path) -> list[Path]:
    """Write a pretraining recipe that is named after the directory. Returns the new files, the recipe first.

    Raises:
        ConfigError: one of the files exists. Nothing is written.
    """
    folder = home() / "recipes" / "starter"
    files = {name: (folder / name).read_text(encoding="utf-8") for name in _FILES}
    name = json.dumps(_run_name(directory))
    files[RECIPE_FILE] = files[RECIPE_FILE].replace(f"\nname: {_DEFAULT_NAME} ", f"\nname: {name} ")
    return _write_files(directory, files)


def write_finetune(
    directory: Path,
    model: str | None,
    data: str | Sequence[str] | None,
    *,
    clusters: Sequence[str] = (),
    topology: Path | None = None,
    bucket: str | None = None,
    overrides: Sequence[str] = (),
    step: int | Literal["best"] | None = None,
) -> Outcome:
    """Plan a fine-tuning run, and write its files to `directory`. The arguments are the options of `init`.

    The paths of the model and the data are absolute, so the recipe can be launched from any working directory.

    Raises:
        ConfigError: an input is invalid, the model does not fit, or an output file exists. Nothing is written.
    """
    _check_free(directory, _FILES)
    sources = parse_data(str(_bundled_data()) if data is None else data)
    _report("sampling the data and planning")
    with heavy_imports():
        from moe_fragment.starter.annealing import annealing_notes
        from moe_fragment.starter.finetune import propose_stage
        from moe_fragment.starter.hardware import find_hardware
        from moe_fragment.starter.request import Request
        from moe_fragment.starter.stage import open_stage
        from moe_fragment.train.preflight.weight_check import check_weights

    hardware = find_hardware(topology, clusters)
    with open_stage(model or DEFAULT_MODEL, directory, step, overrides) as stage:
        if model is not None:
            _check_has_experts(stage.source.pretrained)
        request = Request(
            name=_run_name(directory),
            model=stage.source.pretrained,
            adapter=stage.source.adapter,
            origin=stage.origin,
            data={},
            data_fields=stage.tokenizer_fields(),
            is_placeholder_data=data is None,
            hardware=hardware,
            bucket=bucket or stage.bucket,
            overrides=overrides,
        )
        request, proposal = propose_stage(request, sources)
        stage.check_new_run(proposal.recipe)
        warnings = [*stage.source.warnings, *check_weights(proposal.recipe)]
        notes = (
            stage.notes(directory) if model else [f"no --model given: the recipe fine-tunes {DEFAULT_MODEL}"]
        )
        notes += annealing_notes(stage, proposal, has_given_step=step is not None)
        return _write_proposal(directory, request, proposal, notes, warnings)


def write_pretraining(
    directory: Path,
    data: str | Sequence[str] | None,
    *,
    size: str | None = None,
    budget: str | None = None,
    clusters: Sequence[str] = (),
    topology: Path | None = None,
    bucket: str | None = None,
    overrides: Sequence[str] = (),
) -> Outcome:
    """Plan the pre-training of a new model, and write its files to `directory`. The arguments are those of `init`.

    Raises:
        ConfigError: an input is invalid, the model does not fit, or an output file exists. Nothing is written.
    """
    from moe_fragment.schema import ConfigError
    from moe_fragment.starter.budget import Budget, parse_parameters

    parameters = None if size is None else parse_parameters(size)
    limit = None if budget is None else Budget.parse(budget)
    if data is None and (size or budget):
        raise ConfigError("--data: required for a new model; give a file, directory or glob of plain text")
    _check_free(directory, _FILES)
    sources = parse_data(str(_bundled_data()) if data is None else data)
    _report("sampling the data")
    with heavy_imports():
        from moe_fragment.starter.datasets import with_datasets
        from moe_fragment.starter.hardware import find_hardware
        from moe_fragment.starter.new_model import propose_new_model
        from moe_fragment.starter.request import Request
        from moe_fragment.starter.stage import new_folder

    request = Request(
        name=_run_name(directory),
        model=None,
        data={},
        is_placeholder_data=data is None,
        hardware=find_hardware(topology, clusters),
        bucket=bucket,
        overrides=overrides,
        size=parameters,
        budget=limit,
    )
    request = with_datasets(request, sources)
    tokenizer = directory / _TOKENIZER
    with nullcontext() if request.sets("data.tokenizer") else new_folder(tokenizer):
        outcome = _write_proposal(directory, request, propose_new_model(request, tokenizer, _report))
    is_trained = tokenizer.exists() and not request.sets("data.tokenizer")
    return replace(outcome, written=[*outcome.written, tokenizer]) if is_trained else outcome


def _asks_for_new_model(overrides: Sequence[str]) -> bool:
    return any(re.fullmatch(r"model\.(architecture=.*|pretrained=(null|~)?)", text) for text in overrides)


def _report(phase: str) -> None:
    if sys.stderr.isatty():
        print(f"{phase}...", file=sys.stderr)


def _write_proposal(
    directory: Path,
    request: Request,
    proposal: Proposal,
    model_notes: Sequence[str] = (),
    model_warnings: Sequence[str] = (),
) -> Outcome:
    with heavy_imports():
        from moe_fragment.starter.recipe_text import recipe_files
        from moe_fragment.starter.summary import estimates, summary_lines, summary_notes, summary_warnings

    figures = estimates(proposal)
    notes = [*model_notes, *summary_notes(proposal), *request.hardware.notes]
    if request.is_placeholder_data:
        notes.append(f"no --data given: replace the conversations in {directory / _SAMPLE} with your own")
        files = recipe_files(request, proposal, str((directory / _SAMPLE).resolve()))
        files[_SAMPLE] = _bundled_data().read_text(encoding="utf-8")
    else:
        files = recipe_files(request, proposal)
    return Outcome(
        written=_write_files(directory, files),
        estimates=figures,
        summary=list(summary_lines(proposal)),
        notes=notes,
        warnings=[*model_warnings, *summary_warnings(proposal)],
        needs_jobs=any(cluster.is_on_platform for cluster in request.hardware.topology.clusters),
    )


def _bundled_data() -> Path:
    return home() / "recipes" / "data" / "helpdesk.jsonl"


def _check_has_experts(model: str) -> None:
    from moe_fragment.planning.model_config import has_experts, read_model_config
    from moe_fragment.schema import ConfigError

    config = read_model_config(model)
    if not has_experts(config):
        raise ConfigError(
            f"--model: {model!r} (model type {config.get('model_type')!r}) has no routed experts; choose a "
            f"mixture-of-experts model such as {DEFAULT_MODEL}"
        )


def _run_name(directory: Path) -> str:
    return re.sub(r"[^A-Za-z0-9_.-]", "", directory.name).lstrip("_.-") or _DEFAULT_NAME


def _check_free(directory: Path, names: Iterable[str]) -> None:
    from moe_fragment.schema import ConfigError

    if directory.exists() and not directory.is_dir():
        raise ConfigError(f"{directory}: is a file; name a directory for the recipe")
    for name in names:
        target = directory / name
        if os.path.lexists(target):
            raise ConfigError(f"{target}: exists already, and is not overwritten; name another directory")


def _write_files(directory: Path, files: Mapping[str, str]) -> list[Path]:
    _check_free(directory, files)
    targets = [directory / name for name in files]
    directory.mkdir(parents=True, exist_ok=True)
    for target in targets:
        with target.open("x", encoding="utf-8") as file:
            file.write(files[target.name])
    return targets
