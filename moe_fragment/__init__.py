"""Train mixture-of-experts transformers across fragmented GPU clusters.

Importing this package registers the model type `moe_fragment` and the experts implementation `cross_cluster` with
transformers, once transformers is imported. Public names load on first use, so the import needs neither torch nor
transformers.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from moe_fragment import _aliases, _hooks
from moe_fragment._version import __version__ as __version__

_HOMES = {
    "Backend": "moe_fragment.backends.base",
    "BatchSource": "moe_fragment.runtime.step",
    "Callback": "moe_fragment.runtime.manager",
    "ConfigError": "moe_fragment.schema",
    "Evaluator": "moe_fragment.callbacks.evaluator",
    "Fabric": "moe_fragment.fabric",
    "FleetConfig": "moe_fragment.settings.fleet",
    "FleetError": "moe_fragment.coordination",
    "FleetManager": "moe_fragment.runtime.manager",
    "FleetTrainerMixin": "moe_fragment.integrations.hf_trainer",
    "FragmentMoeConfig": "moe_fragment.models",
    "FragmentMoeForCausalLM": "moe_fragment.models",
    "LoraConfig": "moe_fragment.settings.model",
    "LossEvaluator": "moe_fragment.callbacks.evaluator",
    "ModelConfig": "moe_fragment.settings.model",
    "OptimizerConfig": "moe_fragment.settings.optimizer",
    "OuterOptimizer": "moe_fragment.sync.outer_optimizer",
    "ModelInfo": "moe_fragment.checkpoint.train_state",
    "ModelUnavailableError": "moe_fragment.runtime.between_steps",
    "RankInfo": "moe_fragment.runtime.rank",
    "Placement": "moe_fragment.placement",
    "Recipe": "moe_fragment.settings.recipe",
    "RunLog": "moe_fragment.observe",
    "Step": "moe_fragment.runtime.step",
    "Topology": "moe_fragment.topology",
    "TrainingStopped": "moe_fragment.runtime.stopping",
    "World": "moe_fragment.runtime.process_group",
    "fragment": "moe_fragment.models.fragment",
    "init_world": "moe_fragment.runtime.process_group",
    "place_experts": "moe_fragment.placement",
    "plan": "moe_fragment.planning",
}

if TYPE_CHECKING:
    from moe_fragment.backends.base import Backend as Backend
    from moe_fragment.callbacks.evaluator import Evaluator as Evaluator
    from moe_fragment.callbacks.evaluator import LossEvaluator as LossEvaluator
    from moe_fragment.checkpoint.train_state import ModelInfo as ModelInfo
    from moe_fragment.coordination import FleetError as FleetError
    from moe_fragment.fabric import Fabric as Fabric
    from moe_fragment.integrations.hf_trainer import FleetTrainerMixin as FleetTrainerMixin
    from moe_fragment.models import FragmentMoeConfig as FragmentMoeConfig
    from moe_fragment.models import FragmentMoeForCausalLM as FragmentMoeForCausalLM
    from moe_fragment.models.fragment import fragment as fragment
    from moe_fragment.observe import RunLog as RunLog
    from moe_fragment.placement import Placement as Placement
    from moe_fragment.placement import place_experts as place_experts
    from moe_fragment.planning import plan as plan
    from moe_fragment.runtime.between_steps import ModelUnavailableError as ModelUnavailableError
    from moe_fragment.runtime.manager import Callback as Callback
    from moe_fragment.runtime.manager import FleetManager as FleetManager
    from moe_fragment.runtime.process_group import World as World
    from moe_fragment.runtime.process_group import init_world as init_world
    from moe_fragment.runtime.rank import RankInfo as RankInfo
    from moe_fragment.runtime.step import BatchSource as BatchSource
    from moe_fragment.runtime.step import Step as Step
    from moe_fragment.runtime.stopping import TrainingStopped as TrainingStopped
    from moe_fragment.schema import ConfigError as ConfigError
    from moe_fragment.settings.fleet import FleetConfig as FleetConfig
    from moe_fragment.settings.model import LoraConfig as LoraConfig
    from moe_fragment.settings.model import ModelConfig as ModelConfig
    from moe_fragment.settings.optimizer import OptimizerConfig as OptimizerConfig
    from moe_fragment.settings.recipe import Recipe as Recipe
    from moe_fragment.sync.outer_optimizer import OuterOptimizer as OuterOptimizer
    from moe_fragment.topology import Topology as Topology
else:
    __all__ = sorted(_HOMES)

_aliases.install()
_hooks.install()


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
