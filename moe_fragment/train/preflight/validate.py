"""Validate a recipe's model in a subprocess, for callers such as the launcher that must not import torch.

`python -m moe_fragment.train.preflight.validate RECIPE` prints this machine's GPU count as JSON, or writes an error to
stderr and exits with status 2.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.import_speedup import heavy_imports
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe


def validate_recipe(path: Path, overrides: Sequence[str] = ()) -> int:
    """Validate the model and expert placement in the training config at `path`.

    Returns:
        The number of GPUs on this machine. The launcher needs this number but does not import torch itself.

    Raises:
        ConfigError: the config is invalid.
    """
    recipe = Recipe.load(path, overrides)
    with heavy_imports():
        import torch

        from moe_fragment.train.model_builder import check_model
    try:
        check_model(recipe, recipe.fleet())
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return torch.accelerator.device_count()


if __name__ == "__main__":
    try:
        gpus = validate_recipe(Path(sys.argv[1]), sys.argv[2:])
    except ConfigError as error:
        sys.stderr.write(f"{error}\n")
        sys.exit(2)
    sys.stdout.write(f"{json.dumps({'gpus': gpus})}\n")
