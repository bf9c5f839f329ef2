"""`moe-fragment init`: writes a recipe, a topology and a DeepSpeed configuration to start from."""

from __future__ import annotations

import glob
import os
import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from string import Template
from typing import Annotated

import typer

from moe_fragment.commands import Json, print_json
from moe_fragment.shipped import RECIPE_FILE, home

DEFAULT_MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
_DEFAULT_NAME = "first"
_SAMPLE = "sample.jsonl"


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
            metavar="HUB_NAME|DIR",
            help="Pretrained MoE to fine-tune: a Hugging Face Hub name or a directory. If only --data is given, "
            f"{DEFAULT_MODEL} is used. With neither option, a small model is trained from scratch.",
        ),
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="Fine-tuning data, such as JSONL, CSV or Parquet: a local file, directory or glob. If only "
            "--model is given, bundled sample conversations are used.",
        ),
    ] = None,
) -> None:
    """Write a commented recipe to start from.

    With --model or --data, the recipe fine-tunes a pretrained MoE with LoRA. Without them, it trains a small model from
    scratch. topology.yaml and deepspeed.json are written next to it. No file is overwritten.

    \b
      moe-fragment init my-run --model Qwen/Qwen3-30B-A3B --data chats.jsonl
      moe-fragment launch my-run
    """
    is_finetune = model is not None or data is not None
    written = write_finetune(directory, model, data) if is_finetune else write_starter(directory)
    if as_json:
        print_json({"recipe": written[0], "written": written})
        return
    for path in written:
        print(f"wrote {path}")
    if is_finetune and model is None:
        print(f"no --model given: the recipe fine-tunes {DEFAULT_MODEL}")
    if is_finetune and data is None:
        print(f"no --data given: replace the conversations in {directory / _SAMPLE} with your own")
    recipe = str(written[0] if directory == Path() else directory)
    argument = shlex.quote(f"./{recipe}" if recipe.startswith("-") else recipe)
    if is_finetune:
        print(f"check: moe-fragment launch {argument} --dry-run")
    print(f"next: moe-fragment launch {argument}")


def write_starter(directory: Path) -> list[Path]:
    """Write a pretraining recipe that is named after the directory. Returns the new files, the recipe first.

    Raises:
        ConfigError: one of the files exists. Nothing is written.
    """
    files = _read_templates("starter")
    name = _yaml_string(_run_name(directory))
    files[RECIPE_FILE] = files[RECIPE_FILE].replace(f"\nname: {_DEFAULT_NAME} ", f"\nname: {name} ")
    return _write_files(directory, files)


def write_finetune(directory: Path, model: str | None, data: str | None) -> list[Path]:
    """Write the configuration files for a LoRA fine-tuning run to `directory`.

    Returns the paths of the new files, starting with the training recipe. The recipe contains absolute paths, so it can
    be launched from any working directory.

    `model` defaults to `DEFAULT_MODEL`. Only its `config.json` is read. `data` defaults to bundled sample
    conversations.

    Raises:
        ConfigError: the data is missing, the model is not an MoE, or an output file already exists. Nothing is written.
    """
    files = _read_templates("starter/lora")
    if data is None:
        files[_SAMPLE] = (home() / "recipes" / "data" / "helpdesk.jsonl").read_text(encoding="utf-8")
    files[RECIPE_FILE] = Template(files[RECIPE_FILE]).substitute(
        name=_yaml_string(_run_name(directory)),
        data=_yaml_string(str((directory / _SAMPLE).resolve()) if data is None else _resolve_data(data)),
        model=_yaml_string(DEFAULT_MODEL if model is None else _resolve_model(model)),
    )
    return _write_files(directory, files)


def _resolve_data(data: str) -> str:
    from moe_fragment.schema import ConfigError

    path = os.path.expanduser(data)
    if os.path.exists(path):
        return os.path.abspath(path)
    if any(glob.iglob(path, recursive=True)):
        return os.path.join(glob.escape(os.getcwd()), path)
    raise ConfigError(f"--data: no file matches {data!r}; give a local file, directory or glob")


def _resolve_model(model: str) -> str:
    from moe_fragment.planning.model_config import has_experts, read_model_config, resolve_pretrained
    from moe_fragment.schema import ConfigError

    pretrained = resolve_pretrained(model)
    config = read_model_config(pretrained)
    if not has_experts(config):
        raise ConfigError(
            f"--model: {model!r} (model type {config.get('model_type')!r}) has no routed experts; choose a "
            f"mixture-of-experts model such as {DEFAULT_MODEL}"
        )
    return pretrained


def _read_templates(folder: str) -> dict[str, str]:
    recipes = home() / "recipes"
    paths = (
        recipes / folder / RECIPE_FILE,
        recipes / folder / "deepspeed.json",
        recipes / "starter" / "topology.yaml",
    )
    return {path.name: path.read_text(encoding="utf-8") for path in paths}


def _run_name(directory: Path) -> str:
    return re.sub(r"[^A-Za-z0-9_.-]", "", directory.name).lstrip("_.-") or _DEFAULT_NAME


def _yaml_string(text: str) -> str:
    """Quote `text` on one line, so that YAML never reads it as a number, a comment or a mapping."""
    import yaml

    return yaml.safe_dump(text, default_style='"', allow_unicode=True, width=sys.maxsize).rstrip("\n")


def _write_files(directory: Path, files: Mapping[str, str]) -> list[Path]:
    from moe_fragment.schema import ConfigError

    if directory.exists() and not directory.is_dir():
        raise ConfigError(f"{directory}: is a file; name a directory for the recipe")
    targets = [directory / name for name in files]
    for target in targets:
        if os.path.lexists(target):
            raise ConfigError(f"{target}: exists already, and is not overwritten; name another directory")
    directory.mkdir(parents=True, exist_ok=True)
    for target in targets:
        with target.open("x", encoding="utf-8") as file:
            file.write(files[target.name])
    return targets
