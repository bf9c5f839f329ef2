"""Import hooks that register the FragmentMoe model and the `cross_cluster` experts implementation with transformers."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_MODELING = "moe_fragment.models.modeling"
_MODEL_DEPENDENCIES = (
    "transformers.models.auto.modeling_auto",
    "transformers.modeling_layers",
    "transformers.models.qwen3_moe.modeling_qwen3_moe",
)
"""The transformers modules that FragmentMoe imports. Each of them imports the previous one."""
_imported: set[str] = set()


def install() -> None:
    """Register this package's model type and its `cross_cluster` experts implementation with transformers.

    If transformers has not been imported yet, registration happens when it is.
    """
    hooks: dict[str, Callable[[ModuleType], None]] = {
        "transformers.models.auto.configuration_auto": _register_config,
        **dict.fromkeys(_MODEL_DEPENDENCIES, _register_models_when_ready),
        _MODELING: _register_models,
        "transformers.integrations.moe": _register_experts,
    }
    # After a reload of the package, two of these finders would delegate to each other forever.
    sys.meta_path[:] = [finder for finder in sys.meta_path if type(finder).__module__ != __name__]
    sys.meta_path.insert(0, _PostImportFinder(hooks))
    for name, hook in hooks.items():
        if module := sys.modules.get(name):
            hook(module)


class _PostImportFinder(MetaPathFinder):
    """Import finder that delegates to the other finders and runs a hook after selected modules are imported."""

    def __init__(self, hooks: dict[str, Callable[[ModuleType], None]]) -> None:
        self._hooks = hooks

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        hook = self._hooks.get(fullname)
        if hook is None:
            return None
        others = (finder.find_spec(fullname, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, others), None)
        if spec is not None and spec.loader is not None:
            run = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                run(module)
                hook(module)

            # Patch the instance instead of wrapping it, so that the module's loader keeps its usual type.
            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def _register_config(auto: ModuleType) -> None:
    from moe_fragment.models.configuration import FragmentMoeConfig

    auto.AutoConfig.register(FragmentMoeConfig.model_type, FragmentMoeConfig, exist_ok=True)


def _register_models_when_ready(module: ModuleType) -> None:
    _imported.add(module.__name__)
    # Importing FragmentMoe while one of these modules is partly initialized would be a circular import.
    is_importing = any(name in sys.modules and name not in _imported for name in _MODEL_DEPENDENCIES)
    if not is_importing and _MODELING not in sys.modules:
        _register_models(module)


def _register_models(_module: ModuleType) -> None:
    import moe_fragment.models.register  # noqa: F401 (it registers on import)


def _register_experts(moe: ModuleType) -> None:
    moe.ALL_EXPERTS_FUNCTIONS.register("cross_cluster", _cross_cluster)


def _cross_cluster(*arguments: Any) -> Any:
    from moe_fragment.experts.interface import cross_cluster_experts_forward

    return cross_cluster_experts_forward(*arguments)
