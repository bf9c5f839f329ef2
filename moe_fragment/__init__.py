"""moe_fragment: train mixture-of-experts transformers across fragmented GPU clusters.

Importing this package makes the model type `moe_fragment` known to transformers' Auto classes and `cross_cluster` to
its experts interface. Both happen when transformers is imported, and the public names are loaded when they are first
used, so that `import moe_fragment` itself is quick and needs neither torch nor transformers.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from moe_fragment import _aliases, _hooks

if TYPE_CHECKING:
    from moe_fragment.backends.base import Backend
    from moe_fragment.callbacks.base import Callback
    from moe_fragment.callbacks.evaluator import Evaluator
    from moe_fragment.checkpoint.train_state import ModelInfo
    from moe_fragment.coordination import FleetError
    from moe_fragment.fabric import Fabric
    from moe_fragment.integrations.hf_trainer import FleetTrainerMixin
    from moe_fragment.models import FragmentMoeConfig, FragmentMoeForCausalLM
    from moe_fragment.models.fragment import fragment
    from moe_fragment.observe import RunLog
    from moe_fragment.placement import Placement, place_experts
    from moe_fragment.planning import plan
    from moe_fragment.runtime.loop import TrainingStopped
    from moe_fragment.runtime.manager import FleetManager
    from moe_fragment.runtime.process_group import World, init_world
    from moe_fragment.runtime.rank import RankInfo
    from moe_fragment.runtime.step import BatchSource, Step
    from moe_fragment.schema import ConfigError
    from moe_fragment.settings.fleet import FleetConfig
    from moe_fragment.settings.recipe import Recipe
    from moe_fragment.topology import Topology

__all__ = [
    "Backend",
    "BatchSource",
    "Callback",
    "ConfigError",
    "Evaluator",
    "Fabric",
    "FleetConfig",
    "FleetError",
    "FleetManager",
    "FleetTrainerMixin",
    "FragmentMoeConfig",
    "FragmentMoeForCausalLM",
    "ModelInfo",
    "Placement",
    "RankInfo",
    "Recipe",
    "RunLog",
    "Step",
    "Topology",
    "TrainingStopped",
    "World",
    "fragment",
    "init_world",
    "place_experts",
    "plan",
]

_HOMES = {
    "Backend": "moe_fragment.backends.base",
    "BatchSource": "moe_fragment.runtime.step",
    "Callback": "moe_fragment.callbacks.base",
    "ConfigError": "moe_fragment.schema",
    "Evaluator": "moe_fragment.callbacks.evaluator",
    "Fabric": "moe_fragment.fabric",
    "FleetConfig": "moe_fragment.settings.fleet",
    "FleetError": "moe_fragment.coordination",
    "FleetManager": "moe_fragment.runtime.manager",
    "FleetTrainerMixin": "moe_fragment.integrations.hf_trainer",
    "FragmentMoeConfig": "moe_fragment.models",
    "FragmentMoeForCausalLM": "moe_fragment.models",
    "ModelInfo": "moe_fragment.checkpoint.train_state",
    "RankInfo": "moe_fragment.runtime.rank",
    "Placement": "moe_fragment.placement",
    "Recipe": "moe_fragment.settings.recipe",
    "RunLog": "moe_fragment.observe",
    "Step": "moe_fragment.runtime.step",
    "Topology": "moe_fragment.topology",
    "TrainingStopped": "moe_fragment.runtime.loop",
    "World": "moe_fragment.runtime.process_group",
    "fragment": "moe_fragment.models.fragment",
    "init_world": "moe_fragment.runtime.process_group",
    "place_experts": "moe_fragment.placement",
    "plan": "moe_fragment.planning",
}

__version__ = "0.2.0"

_aliases.install()
_hooks.install()


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
