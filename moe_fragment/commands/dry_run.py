"""What `moe-fragment launch --dry-run` shows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich import box
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from moe_fragment.train.preflight.data_preview import print_preview
from moe_fragment.units import format_duration, format_size


def print_rehearsal(found: Mapping[str, Any]) -> None:
    """As tables, and sentences on what nobody knows."""
    print_preview(found["data"])
    console = Console(emoji=False)
    trainable, total = found["parameters"]["trainable"], found["parameters"]["total"]
    console.print(f"Trainable parameters: {trainable:,} of {total:,} ({100 * trainable / total:.3g}%).")
    table = Table(title="Clusters", box=box.SIMPLE_HEAD)
    for heading in ("cluster", "on", "ranks", "sequences a step", "experts a layer", "memory of a rank"):
        table.add_column(heading, justify="left" if heading in ("cluster", "on") else "right")
    for each in found["clusters"]:
        where = f"{each['scheduler']} on {each['host']}" if each["scheduler"] else each["host"]
        devices = f" {each['accelerator']}" if each["accelerator"] != "cpu" else ""
        if each["devices"]:
            devices += f" (GPU {', '.join(map(str, each['devices']))})"
        memory = "not known" if each["memory_bytes"] is None else format_size(each["memory_bytes"])
        if each["has_bytes"]:
            memory += f" of {format_size(each['has_bytes'])}"
        if each["host_memory_bytes"]:
            memory += f" + {format_size(each['host_memory_bytes'])} of the host"
        table.add_row(
            escape(each["name"]),
            escape(where),
            f"{each['ranks']}{escape(devices)}",
            str(each["sequences"]),
            str(each["experts"]),
            memory,
        )
    console.print(table)
    if found["links"]:
        table = Table(title="Traffic between clusters, on average", box=box.SIMPLE_HEAD)
        table.add_column("from")
        table.add_column("to")
        table.add_column("bytes a step", justify="right")
        for link in found["links"]:
            table.add_row(escape(link["from"]), escape(link["to"]), format_size(link["bytes_per_step"]))
        console.print(table)
    where = found["coordinator"] or "a free port of this machine"
    console.print(
        escape(
            f"Ports: the coordinator on {where}, and one on each of the {found['rails']} gateways of every cluster, "
            f"which the system picks."
        )
    )
    if found["step_s"] is not None and found["steps"]:
        whole = format_duration(found["step_s"] * found["steps"])
        console.print(
            f"A step takes about {format_duration(found['step_s'])}, all {found['steps']:,} of them {whole}."
        )
    for note in found["notes"]:
        console.print(escape(f"{note[0].upper()}{note[1:]}."))
    console.print(escape(f"Results go to {found['run_dir']}. Nothing was started."), soft_wrap=True)
