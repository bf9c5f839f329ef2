"""Generate the API pages. mkdocstrings expands their `:::` lines when the site is built."""

from __future__ import annotations

import ast
from pathlib import Path

import moe_fragment

PACKAGE = Path(moe_fragment.__file__).parent
_FIRST = ("FleetManager", "Step", "Callback", "LossEvaluator", "Evaluator", "FleetTrainerMixin")
_OPTIONS = dict.fromkeys(("Callback", "FleetConfig", "RunLog"), "    options: {inherited_members: true}\n")
_PLANNER_MODULES = (
    "sites",
    "search.loss_penalty",
    "simulator.sync",
    "simulator.sync_work",
    "simulator.delayed_wgrad",
    "simulator.forward_backward_overlap",
    "simulator.overlapped_reduce",
)
"""Modules outside `cost_model` whose docstrings also document formulas."""
_HINT = "`make docs` renders the entries below from their docstrings."


def top_level_page() -> str:
    """Return the reference of all top-level names, starting with the training API."""
    names = dict.fromkeys([*_FIRST, *moe_fragment.__all__])
    entries = [f"::: moe_fragment.{name}\n{_OPTIONS.get(name, '')}" for name in names]
    return "\n".join([f"# Python API\n\nImport these names from `moe_fragment`. {_HINT}\n", *entries])


def cost_model_page() -> str:
    """Return the reference of every module of the planner's cost model."""
    modules = sorted((PACKAGE / "planning" / "cost_model").glob("[!_]*.py"))
    names = [*(f"cost_model.{module.stem}" for module in modules), *_PLANNER_MODULES]
    entries = [f"::: moe_fragment.planning.{name}\n    options: {{show_source: true}}\n" for name in names]
    head = f"# Cost model API\n\nThese are the formulas and constants of `moe_fragment.planning`. {_HINT}\n"
    return "\n".join([head, *entries])


def exports_page() -> str:
    """Return the `__all__` of every subpackage. The source is parsed, because importing it would load torch."""
    sections = ["# Names by package\n"]
    for package in sorted(path.parent for path in PACKAGE.glob("*/**/__init__.py")):
        for node in ast.parse((package / "__init__.py").read_text(encoding="utf-8")).body:
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
                names = ", ".join(f"`{name}`" for name in ast.literal_eval(node.value))
                sections.append(f"## `{'.'.join(package.relative_to(PACKAGE.parent).parts)}`\n\n{names}\n")
    return "\n".join(sections)
