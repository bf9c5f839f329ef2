"""`moe-fragment export`: convert a checkpoint to a transformers model or a peft LoRA adapter."""

from __future__ import annotations

import shlex
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from moe_fragment.commands import Json, print_json, print_warnings, run_directories
from moe_fragment.import_speedup import heavy_imports

if TYPE_CHECKING:
    from moe_fragment.export import Serving


class Dtype(StrEnum):
    """Data types of exported weights."""

    auto = "auto"
    fp32 = "fp32"
    bf16 = "bf16"


def export(
    run: Annotated[
        Path,
        typer.Argument(
            metavar="RUN",
            help="Run directory with one directory per cluster, or the run's address in remote storage.",
            autocompletion=run_directories,
        ),
    ],
    out: Annotated[
        Path, typer.Option(metavar="DIRECTORY", help="Output directory; must be empty or absent.")
    ],
    step: Annotated[
        str | None,
        typer.Option(
            "--step",
            metavar="STEP",
            help="Checkpoint to export: a step that `status` lists, or `best` for the one with the lowest "
            "validation loss. Default: the newest.",
        ),
    ] = None,
    dtype: Annotated[
        Dtype,
        typer.Option(
            case_sensitive=False,
            help="Data type of the exported weights. bf16 takes half the space of fp32. `auto` uses the "
            "pretrained model's data type. For a LoRA adapter or a model trained from scratch, `auto` "
            "means fp32. Small updates are rounded stochastically, so that bf16 keeps them.",
        ),
    ] = Dtype.fp32,
    as_json: Json = False,
    adapter: Annotated[
        bool,
        typer.Option(
            "--adapter",
            help="Write the LoRA adapter, for peft and inference servers, instead of the merged model.",
        ),
    ] = False,
    base: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="Directory or Hugging Face Hub name of the pretrained model that the run started from. Use it "
            "if that model has moved since training.",
        ),
    ] = None,
) -> None:
    """Write a model or an adapter, and show how to serve it.

    Checkpoints on the remote clusters of a `launch` are collected first.

    \b
      moe-fragment export runs/demo --out exports/demo --dtype auto
      moe-fragment export runs/finetune --out exports/adapter --adapter
    """
    choice = parse_step(step)
    with heavy_imports():
        import torch

        from moe_fragment.export import export as write
        from moe_fragment.export import summary
        from moe_fragment.launch.remote.collect import collect_for_export

    collect_for_export(run, choice if isinstance(choice, int) else None)
    dtypes: dict[Dtype, torch.dtype | Literal["auto"]] = {
        Dtype.auto: "auto",
        Dtype.fp32: torch.float32,
        Dtype.bf16: torch.bfloat16,
    }
    exported = write(run, out, step=choice, dtype=dtypes[dtype], adapter=adapter, base=base)
    if as_json:
        print_json(summary(exported))
    else:
        usage = "peft can load the adapter onto {}" if adapter else "transformers can load the model as {}"
        print(f"wrote step {exported.step} to {exported.path}; {usage.format(exported.architecture)}")
        if exported.needs_moe_fragment:
            print(f"  after `import moe_fragment`: {exported.why}")
        if exported.needs_remote_code:
            print(f"  with `trust_remote_code=True`: {exported.why}")
        for omission in exported.left_out:
            print(f"left out: {omission}")
        for note in exported.fidelity.notes:
            print(f"precision: {note}")
        _print_serving(exported.serving)
        advice = f" ({exported.before_upload})" if exported.before_upload else ""
        print(f"upload to the Hugging Face Hub{advice}:\n  {exported.upload}")
    print_warnings(exported.warnings)


def parse_step(step: str | None) -> int | Literal["best"] | None:
    """Convert the value of a `--step` option."""
    if step is None:
        return None
    if step.lower() == "best":
        return "best"
    try:
        return int(step)
    except ValueError:
        raise typer.BadParameter(f"expected a number or `best`, got {step!r}", param_hint="--step") from None


def _print_serving(serving: list[Serving]) -> None:
    refusals: dict[str, list[str]] = {}
    for entry in serving:
        if not entry.commands:
            refusals.setdefault(entry.note, []).append(entry.server)
            continue
        note = f" ({entry.note})" if entry.note else ""
        print(f"serve with {entry.server}{note}:")
        for command in entry.commands:
            print(f"  {command}")
    for reason, servers in refusals.items():
        print(f"not for {', '.join(servers)}: {reason}")


def export_command(run: str | Path) -> str:
    """Return the shell command that exports this run."""
    out = f"exports/{Path(run).name}"
    return shlex.join(["moe-fragment", "export", path_argument(run), "--out", out, "--dtype", "auto"])


def best_export_command(run: str | Path, *, saves_best: bool) -> str:
    """Return the command that exports a run directory, at its best step if that was kept and is not the newest."""
    from moe_fragment.catalog.best import current_branch, recorded_best
    from moe_fragment.catalog.run import list_run

    catalog = list_run(sorted(Path(run).glob("*/")), with_remote=True)
    branch = current_branch(catalog)
    best = recorded_best(catalog, branch)
    is_earlier = saves_best and best is not None and best.step < branch.last_step
    return export_command(run) + (" --step best" if is_earlier else "")


def path_argument(path: str | Path) -> str:
    """Format a path so that a command cannot mistake it for an option."""
    return f"./{path}" if str(path).startswith("-") else str(path)
