"""`moe-fragment prepare`: tokenize a recipe's data before training."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path
from typing import Annotated

import typer

from moe_fragment.commands import Json, Overrides, Quiet, print_json, shipped_or_file
from moe_fragment.import_speedup import heavy_imports


def prepare(
    recipe: Annotated[
        Path,
        typer.Argument(
            metavar="RECIPE",
            help="The recipe whose datasets to tokenize.",
            autocompletion=shipped_or_file("recipe"),
        ),
    ],
    overrides: Overrides = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Write shards that can be copied to other hosts and used without the raw data. Default: fill "
            "the token cache (data.cache_dir).",
        ),
    ] = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Prepare only the datasets that this cluster reads. Default: all that are available here.",
        ),
    ] = None,
    workers: Annotated[
        int | None, typer.Option(min=1, help="Number of processes. Default: one per available core.")
    ] = None,
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Tokenize a recipe's data before training.

    Needs no GPU. After an interruption, rerun the command: completed shards are kept. Data that is already tokenized
    (prepared shards, or Megatron .bin and .idx files) is read in full and verified. So is a corpus without --out.

    \b
      moe-fragment prepare recipe.yaml
      moe-fragment prepare recipe.yaml --out /data/tokens
    """
    if quiet:
        os.environ.update(TQDM_DISABLE="1", HF_DATASETS_DISABLE_PROGRESS_BARS="1")  # read on import
    if workers:
        os.environ["RAYON_NUM_THREADS"] = str(workers)  # limits the tokenizer's own threads
    from moe_fragment.settings.recipe import Recipe

    loaded = Recipe.load(recipe, overrides or [])
    with heavy_imports():
        from moe_fragment.data.report import describe_finding
        from moe_fragment.data.shared_cache import cache_folder
        from moe_fragment.train.data_preparation import prepare_data

    workers, reports = workers or len(os.sched_getaffinity(0)), []
    try:
        for report in prepare_data(loaded, workers=workers, out=out, cluster=cluster):
            reports.append(report)
            if not as_json:
                print("Dataset {name} {status}: {summary}.".format(**report), flush=True)
                for finding in report.get("findings", ()):
                    print(f"  Note: {describe_finding(finding)}.", flush=True)
    except KeyboardInterrupt:
        print("Completed shards are kept.", file=sys.stderr)
        raise
    cache = cache_folder(loaded.data.cache_dir)
    if as_json:
        print_json({"domains": reports, "cache_dir": cache})
    elif fields := [f"{field}={path}" for report in reports for field, path in report["overrides"].items()]:
        print("To train on the shards, set these fields in the recipe, or pass them to `launch` or `join`:")
        print("\n".join(f"  {shlex.quote(field)}" for field in fields))
    elif any(report["status"] == "tokenized" for report in reports):
        print(f"Training on this host will read the tokens from {cache.absolute()}.")
        if not all(member.is_local for member in loaded.fleet().clusters):
            print("For other hosts, run this command there, or use --out and copy the shards.")
