"""Read a recipe file into an unvalidated dictionary: inline the files that it refers to, and apply overrides."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from moe_fragment.placement import Placement, PlacementError
from moe_fragment.schema import ConfigError, load_json, load_yaml
from moe_fragment.settings.deepspeed import check_deepspeed_config, load_deepspeed_config
from moe_fragment.settings.spelling import apply_override
from moe_fragment.shipped import find
from moe_fragment.topology import Topology


def read_recipe(file: Path, overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Read a recipe, inline the files that it names, and apply the overrides.

    Raises:
        ConfigError: a file is missing or invalid; the message names that file.
    """
    data = {str(key): value for key, value in load_yaml(file).items()}
    apply_overrides(data, file, overrides)
    return data


def apply_overrides(data: dict[str, Any], file: Path, overrides: Sequence[str]) -> None:
    """Like `read_recipe`, but in place, for `data` that stands for the contents of `file`."""
    loaded = inline_files(data, file)
    for override in overrides:
        apply_override(data, override)
        loaded += inline_files(data, file, base=Path())
    train = data.get("train")
    for override in reversed(overrides):  # the last override of steps or epochs replaces the other field
        for given, replaced in (("steps", "epochs"), ("epochs", "steps")):
            if override.startswith(f"train.{given}=") and isinstance(train, dict) and train.get(given):
                train.pop(replaced, None)
    # DeepSpeed files are checked last, because an override may correct or replace them.
    for path, config in loaded:
        if any(holder[key] is config for holder, key in _deepspeed_entries(data)):
            changed = "" if config == load_deepspeed_config(path) else " (with overrides)"
            check_deepspeed_config(config, f"{path}{changed}", for_script=data.get("script") is not None)


def inline_files(
    data: dict[str, Any], recipe: Path, base: Path | None = None
) -> list[tuple[Path, dict[str, Any]]]:
    """Replace the file names in the parsed recipe `data` with the files' contents, in place.

    This applies to the topology, the expert placement and the DeepSpeed configs. The path of the training script is
    only made absolute. Relative paths start at `base`, which defaults to the directory of the `recipe` file.

    Return a (path, content) pair for each DeepSpeed config file that was read.
    """
    folder = recipe.parent if base is None else base
    if data.get("script") and isinstance(data["script"], str):
        data["script"] = str((folder / Path(data["script"]).expanduser()).absolute())
    topology = data.get("topology")
    if isinstance(topology, str):
        data["topology"] = Topology.load(find(topology, "topology", folder)).to_dict()
    if isinstance(data.get("placement"), str):
        data["placement"] = _placement(folder / Path(data["placement"]).expanduser())
    if isinstance(data.get("deepspeed"), str):
        data["deepspeed"] = {"config": data["deepspeed"]}
    loaded = []
    for holder, key in _deepspeed_entries(data):
        if isinstance(holder[key], str):
            path = find(holder[key], "DeepSpeed configuration", folder)
            holder[key] = load_deepspeed_config(path)
            loaded.append((path, holder[key]))
    return loaded


def _deepspeed_entries(data: dict[str, Any]) -> list[tuple[dict[str, Any], str]]:
    """Find the DeepSpeed configurations in the parsed recipe `data`.

    Return one (parent, key) pair per configuration, so that the caller can read or replace `parent[key]`.
    """
    section = data.get("deepspeed")
    if not isinstance(section, dict):
        return []
    clusters = section.get("clusters")
    entries = [(section, "config")] if "config" in section else []
    return entries + ([(clusters, name) for name in clusters] if isinstance(clusters, dict) else [])


def _placement(path: Path) -> dict[str, Any]:
    """Read a JSON file that assigns experts to clusters, and return it as a recipe's `placement` section.

    Both `moe-fragment place` and training runs write such files.
    """
    try:
        placement = Placement.from_dict(load_json(path))
    except PlacementError as error:
        raise ConfigError(f"{path}: {error}") from None
    table = {
        layer: {
            name: ",".join(map(str, experts)) if experts else []
            for name, experts in zip(placement.clusters, held, strict=True)
        }
        for layer, held in placement.layers.items()
    }
    return {"policy": "manual", "table": table}
