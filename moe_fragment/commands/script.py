"""The `--script` option and the script arguments after `--`, which both become config overrides."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

Script = Annotated[
    Path | None,
    typer.Option(
        "--script",
        metavar="FILE",
        help="Your Python training script, which every rank runs instead of the built-in trainer. The script "
        "must connect to the fleet, for example with `FleetManager.from_env()`.",
    ),
]


def with_script(overrides: list[str] | None, script: Path | None) -> list[str]:
    """Return the config overrides with `script=<path>` appended. Nothing is appended if `script` is None."""
    return [*(overrides or []), *([_override("script", str(script))] if script else [])]


class ScriptCommand(TyperCommand):
    """A command that forwards the arguments after `--` to the user's training script.

    If the run has no script, those arguments are treated as `FIELD=VALUE` config overrides.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        count = len(args) - args.index("--") - 1 if "--" in args else 0
        remaining = super().parse_args(ctx, args)
        words = list(ctx.params.get("overrides") or [])
        if 0 < count <= len(words) and not ctx.resilient_parsing:
            from moe_fragment.settings.files import read_recipe
            from moe_fragment.shipped import find

            overrides, arguments = words[:-count], words[-count:]
            if ctx.params["script"] or read_recipe(find(ctx.params["recipe"], "recipe"), overrides).get(
                "script"
            ):
                ctx.params["overrides"] = [*overrides, _override("script_args", arguments)]
        return remaining


def _override(field: str, value: object) -> str:
    return f"{field}={json.dumps(value, ensure_ascii=False)}"
