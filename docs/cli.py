"""Generate the command reference from the help texts. Typer's own generator does not format examples as code."""

from __future__ import annotations

import html
import inspect
import textwrap
from typing import Any

import typer

from moe_fragment.cli import app


def page() -> str:
    """Return the reference of all commands as Markdown."""
    group: Any = typer.main.get_command(app)
    names = group.list_commands(typer.Context(group))
    return "\n".join(["# Commands\n", *(_section(name, group.commands[name]) for name in names)])


def _section(name: str, command: Any) -> str:
    context = typer.Context(command)
    usage = " ".join(["moe-fragment", name, *command.collect_usage_pieces(context)])
    blocks = [f"## `{name}`", f"```text\n{usage}\n```"]
    for paragraph in inspect.cleandoc(command.help).split("\n\n"):
        is_example = paragraph.startswith("\b\n")
        blocks.append(f"```bash\n{textwrap.dedent(paragraph[2:])}\n```" if is_example else paragraph)
    records = filter(None, (parameter.get_help_record(context) for parameter in command.params))
    items = [f"* `{flags}`: {html.escape(' '.join(text.split()), quote=False)}" for flags, text in records]
    return "\n\n".join([*blocks, "\n".join(items)]) + "\n"
