"""Writes docs/recipe-fields.md, the list of all fields of a recipe, from the classes that read them.

python docs/fields.py
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any, get_args

import yaml
from pydantic import BaseModel
from pydantic_core import PydanticUndefined

from moe_fragment.settings.codec_stages import STAGES
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.strategies import STRATEGIES
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.units import exact_duration

PAGE = Path(__file__).with_name("recipe-fields.md")
HEAD = """# Fields of a recipe

Every field with its default. Values carry units where a quantity needs one (`60 s`, `16 MiB`); what is not required may
be left out. [Recipes](recipes.md) says how the sections work together. Written by `python docs/fields.py`.
"""
ELSEWHERE = {"topology": "Clusters and links, or the file that has them: [Topologies](topologies.md)."}
"""Sections with a page of their own."""


def page() -> str:
    """The whole page."""
    rows, parts = [], []
    for name, field in Recipe.model_fields.items():
        section = _section(field.annotation)
        if section is None or name in ELSEWHERE:
            text = ELSEWHERE.get(name) or _docs(Recipe)[name]
            rows.append((name, field, text))
        else:
            parts.append(_part(name, section))
        if name == "sync":
            parts += [_strategies(), _stages()]
    return "\n".join([HEAD, _table(rows), *parts])


def _part(name: str, section: type[BaseModel]) -> str:
    """A heading and a table, followed by those of the sections inside."""
    docs = _docs(section)
    rows = [(field.alias or key, field, docs[key]) for key, field in section.model_fields.items()]
    inner = [
        _part(f"{name}.{field.alias or key}" + (".NAME" if "dict" in str(field.annotation) else ""), found)
        for key, field in section.model_fields.items()
        if (found := _section(field.annotation)) is not None
    ]
    return "\n".join([f"## `{name}`\n", _table(rows), *inner])


def _strategies() -> str:
    """A row for each way to keep the trunk's copies together."""
    lines = [
        "### Strategies\n",
        "| `strategy` | what | fields with an effect, and defaults of its own |",
        "|---|---|---|",
    ]
    for name, known in STRATEGIES.items():
        fields = [
            f"`{field}: {_yaml(known.defaults[field])}`" if field in known.defaults else f"`{field}`"
            for field in SyncConfig.model_fields
            if field in known.options
        ]
        lines.append(f"| `{name}` | {known.label}: {known.description} | {', '.join(fields)} |")
    return "\n".join(lines) + "\n"


def _stages() -> str:
    """A row for each stage of a codec."""
    lines = ["### Stages of a codec\n", "| stage | what | options |", "|---|---|---|"]
    for name, stage in STAGES.items():
        options = [
            f"`{field.alias or key}: {_yaml(field.default)}`" for key, field in stage.model_fields.items()
        ]
        what = (inspect.getdoc(stage) or "").partition("\n")[0]
        lines.append(f"| `{name}` | {what} | {', '.join(options)} |".replace("|x|", "\\|x\\|"))
    return "\n".join(lines) + "\n"


def _yaml(value: object) -> str:
    return yaml.safe_dump(value, default_flow_style=True).removesuffix("...\n").strip()


def _table(rows: list[tuple[str, Any, str]]) -> str:
    lines = ["| field | default | what |", "|---|---|---|"]
    for name, field, text in rows:
        told = re.sub(r" Default (\S+|none|off|on)\.$", "", " ".join(text.split())).replace("|", "\\|")
        lines.append(f"| `{name}` | {_default(name, field)} | {told} |")
    return "\n".join(lines) + "\n"


def _default(name: str, field: Any) -> str:
    if field.is_required():
        return "required"
    value = field.get_default(call_default_factory=True)
    if value is None or value is PydanticUndefined or isinstance(value, BaseModel) or value == {}:
        return ""
    if name == "steps":  # 0 stands for "derived from epochs"
        return ""
    if name.endswith("timeout"):
        return f"`{exact_duration(value)}`"
    if name.endswith("size"):
        return f"`{value / 2**20:g} MiB`"
    if isinstance(value, dict):
        return ", ".join(f"`{key}`" for key in value)
    return f"`{_yaml(value)}`"


def _section(annotation: Any) -> type[BaseModel] | None:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return next((found for inner in get_args(annotation) if (found := _section(inner))), None)


def _docs(section: type[BaseModel]) -> dict[str, str]:
    """What stands below each field."""
    body = ast.parse(inspect.getsource(section)).body[0].body  # type: ignore[attr-defined]
    return {
        field.target.id: text.value.value
        for field, text in pairwise(body)
        if isinstance(field, ast.AnnAssign)
        and isinstance(text, ast.Expr)
        and isinstance(text.value, ast.Constant)
    }


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    sys.stdout.write(f"wrote {PAGE}\n")
