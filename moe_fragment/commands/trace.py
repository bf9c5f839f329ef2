"""`moe-fragment trace`: record a PyTorch profiler trace of a running job."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from moe_fragment.commands import Interrupted, Json, Quiet, RunLocation, print_json, print_warnings
from moe_fragment.units import UnitError, format_duration, format_size, parse_duration

if TYPE_CHECKING:
    from moe_fragment.tracing.summary import TraceSummary

_NAME_CHARS = 80


def trace(
    run: RunLocation,
    cluster: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="The cluster to record. Default: the one that computes longest in a step."
        ),
    ] = None,
    rank: Annotated[int, typer.Option(metavar="N", min=0, help="The rank within that cluster.")] = 0,
    steps: Annotated[int, typer.Option(metavar="N", min=1, help="Record at most this many steps.")] = 3,
    duration: Annotated[
        str,
        typer.Option(
            metavar="TIME",
            help="Record at most about this long, up to 20s. Of a longer step, the last micro-batches and the "
            "optimizer are recorded.",
        ),
    ] = "5s",
    timeout: Annotated[
        str, typer.Option(metavar="TIME", help="Give up if the cluster is silent for this long.")
    ] = "5min",
    as_json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Record a PyTorch profiler trace of a running job.

    One rank records the next steps, and training continues. Prints the device's busy share, the top kernels, and the
    path of the trace, which Perfetto and chrome://tracing open.

    \b
      moe-fragment trace runs/demo
      moe-fragment trace s3://bucket/prefix/demo --cluster east --rank 3
    """
    from moe_fragment.launch.trace import record_trace
    from moe_fragment.tracing.messages import MAX_SECONDS, TraceError, TraceRequest
    from moe_fragment.tracing.summary import summarize_trace

    seconds = _parse_time(duration, "--duration")
    if seconds > MAX_SECONDS:
        raise typer.BadParameter(
            f"expected at most {format_duration(MAX_SECONDS)}, got {duration}", param_hint="--duration"
        )
    request = TraceRequest(rank=rank, steps=steps, seconds=seconds)

    def report(message: str) -> None:
        if not quiet:
            print(message, file=sys.stderr, flush=True)

    summary = None
    warnings = []
    try:
        result = record_trace(run, cluster, request, _parse_time(timeout, "--timeout"), report)
        if not as_json:
            print(f"traced {result.reply.message} on rank {rank} of cluster {result.cluster}")
            print(
                f"wrote {result.path} ({format_size(result.reply.size_bytes)}); open it in ui.perfetto.dev",
                flush=True,
            )
        try:
            summary = summarize_trace(result.path)
        except TraceError as error:
            warnings.append(f"there is no summary: {error}")
    except KeyboardInterrupt:
        raise Interrupted("the run keeps training") from None
    if summary is not None and not summary.has_kernels and result.reply.device != "cpu":
        warnings.append(
            "the profiler has seen no kernels, so the trace shows only the host; check the cluster's launcher.log"
        )
    if as_json:
        where = {
            "cluster": result.cluster,
            "rank": rank,
            "recorded": result.reply.message,
            "path": result.path,
        }
        print_json({**where, "summary": summary and asdict(summary), "warnings": warnings})
    elif summary is not None:
        _print_summary(summary)
    print_warnings(warnings)


def _parse_time(text: str, option: str) -> float:
    try:
        seconds = parse_duration(text)
    except UnitError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None
    if seconds <= 0:
        raise typer.BadParameter(f"expected a positive time, got {text}", param_hint=option)
    return seconds


def _print_summary(summary: TraceSummary) -> None:
    def share(seconds: float) -> str:
        return f"{100 * seconds / summary.duration_s:.1f} %"

    device, kind = ("GPU", "kernel") if summary.has_kernels else ("CPU", "operator")
    line = f"the {device} was busy for {share(summary.busy_s)} of {format_duration(summary.duration_s)}"
    line += f", with {summary.calls:,} {kind}s"
    if summary.communication_s:
        line += f"; for another {share(summary.communication_s)}, it ran only NCCL"
    print(f"\n{line}")
    print(f"  {'share':>7}  {'time':>8}  {'calls':>7}  {kind}")
    for total in summary.top:
        name = "".join(filter(str.isprintable, total.name))
        name = name if len(name) <= _NAME_CHARS else f"{name[: _NAME_CHARS - 3]}..."
        print(f"  {share(total.seconds):>7}  {format_duration(total.seconds):>8}  {total.calls:>7,}  {name}")
