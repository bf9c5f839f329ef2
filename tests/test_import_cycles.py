"""No module imports itself through other modules, not even for annotations or inside a function."""

from __future__ import annotations

import graphlib

import pytest


def test_modules_have_no_import_cycle() -> None:
    """The import contracts compare only siblings, so they miss a cycle through a package's `__init__.py`."""
    grimp = pytest.importorskip("grimp", reason="needs import-linter, from the dev extra")
    graph = grimp.build_graph("moe_fragment", exclude_type_checking_imports=False, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    order = list(graphlib.TopologicalSorter(imports).static_order())  # a CycleError names the modules
    assert order.index("moe_fragment.runtime.loop") < order.index("moe_fragment.runtime.manager")
