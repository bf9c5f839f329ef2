"""Keeps moved modules importable under the paths at which they were released."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "moe_fragment.train.corpus": "moe_fragment.data.corpus",
    "moe_fragment.train.data": "moe_fragment.data.mixture",
    "moe_fragment.train.plain_text": "moe_fragment.data.plain_text",
    "moe_fragment.train.shared_cache": "moe_fragment.data.shared_cache",
    "moe_fragment.train.text_column": "moe_fragment.data.formats",
    "moe_fragment.train.text_source": "moe_fragment.data.text_source",
    "moe_fragment.train.token_cache": "moe_fragment.data.token_cache",
    "moe_fragment.train.tokenizer": "moe_fragment.data.tokenizer",
}
"""Released module path to current module path."""


def install() -> None:
    """Make the released paths importable. No module is imported until it is requested."""
    sys.meta_path.append(_AliasImporter())


def moved_submodule(package: str, name: str) -> ModuleType:
    """Resolve `package.name` for a package's `__getattr__`."""
    if f"{package}.{name}" not in MOVED:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")


class _AliasImporter(MetaPathFinder, Loader):
    """Resolves a released path to the same module object as the current path."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever is in sys.modules after this call.
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
