"""Whether `launch` takes a recipe, without starting it: `python -m moe_fragment.train.preflight.validate RECIPE`.

It ends with 0 and says how many GPUs this machine has, or with 2 and one sentence on standard error. It is a program
for those that may not import torch: a launch, and whoever writes recipes.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.import_speedup import heavy_imports
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe


def accept(path: Path, overrides: Sequence[str] = ()) -> int:
    """Check the model and its placement; how many GPUs there are.

    Raises:
        ConfigError: one sentence that names the file, the field and what was expected.
    """
    recipe = Recipe.load(path, overrides)
    with heavy_imports():
        import torch

        from moe_fragment.train.model_builder import check_model
    try:
        check_model(recipe, recipe.fleet())
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return torch.cuda.device_count()


if __name__ == "__main__":
    try:
        gpus = accept(Path(sys.argv[1]), sys.argv[2:])
    except ConfigError as error:
        sys.stderr.write(f"{error}\n")
        sys.exit(2)
    sys.stdout.write(f"{json.dumps({'gpus': gpus})}\n")
