"""Writes a run report as one self-contained HTML file that needs no JavaScript or network and prints on A4.

`figures` renders the notebook charts as SVG, `facts` provides the text and tables, and `page.html` is the template.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import jinja2

from moe_fragment.observe import tables
from moe_fragment.observe.samples import read_samples
from moe_fragment.remote_storage.run_log import RemoteRunLog
from moe_fragment.schema import dump_yaml
from moe_fragment.status.report import summary_with_health
from moe_fragment.units import format_duration
from moe_fragment.viz.errors import ViewError
from moe_fragment.viz.html_report import facts, figures
from moe_fragment.viz.render import palette
from moe_fragment.viz.run import Run
from moe_fragment.viz.sample_tables import sample_tables

FILE = "report.html"
"""Default file name of the report within a run directory."""
_SAMPLED_STEPS = 6


def write_page(run: str | Path | Sequence[str | Path], target: str | Path | None = None) -> Path:
    """Write the HTML report of a run atomically and return its path.

    Args:
        run: a run directory, several cluster directories of one run, or the run's address in remote storage.
        target: the output file; defaults to `report.html` in the first directory, or for remote storage to
            `NAME-report.html` in the working directory.

    Raises:
        RunLogError: if the run is unreadable or has not completed a step.
        ViewError: if the file cannot be written. An existing report is left intact.
    """
    opened = Run(run)
    is_remote = isinstance(opened.log, RemoteRunLog)
    default = Path(f"{opened.log.name}-{FILE}") if is_remote else opened.log.paths[0] / FILE
    path = default if target is None else Path(target)
    text = render(opened)
    partial = path.with_name(path.name + ".partial")
    try:
        partial.write_text(text, encoding="utf-8")
        os.replace(partial, path)
    except OSError as error:
        with suppress(OSError):
            partial.unlink(missing_ok=True)
        raise ViewError(f"{path}: cannot be written ({error.strerror})") from None
    return path


def render(run: Run) -> str:
    """Render the report as HTML. Raise RunLogError if the run is unreadable or has not completed a step."""
    summary = summary_with_health(run.log)
    samples = read_samples(run.log.directories)
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("moe_fragment.viz.html_report", "."),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template("page.html").render(
        name=run.log.name,
        summary=summary,
        when=facts.time_range(run),
        took=format_duration(summary["elapsed_s"]) if summary["elapsed_s"] else "",
        tiles=facts.tiles(summary),
        health=tables.health(summary),
        written=f"{datetime.now(UTC):%d %B %Y, %H:%M} UTC".lstrip("0"),
        setup=facts.setup(run),
        fleet=facts.fleet(run, summary),
        recipe=dump_yaml(run.standard_recipe, unicode=True) if run.standard_recipe else "",
        overview=tables.overview(summary),
        absences=tables.absences(summary),
        interruptions=tables.interruptions(summary),
        seconds=tables.time_breakdown(summary),
        stages=tables.stages(summary),
        links=facts.links(run),
        events=facts.events(run),
        recent=min(figures.RECENT, summary["steps"]),
        routing=figures.routing(run),
        progress=figures.progress(run),
        merges=figures.outer_steps(run),
        # Reports are passed on, and the launcher copies one that lies in a cluster's directory.
        samples=sample_tables([sample for sample in samples if not sample.site_local], _SAMPLED_STEPS),
        has_site_local_samples=any(sample.site_local for sample in samples),
        palette=palette,
    )
