"""A run as one self-contained page: opens from disk, needs no script and no network, prints on A4.

The figures are those of the notebooks' views, drawn as SVG; the words and tables are in `page_facts`, how it looks in
`page.html`. Nothing is written before all of it is drawn.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import jinja2

from moe_fragment.observe import tables
from moe_fragment.schema import dump_yaml
from moe_fragment.settings.spelling import to_standard
from moe_fragment.units import format_duration
from moe_fragment.viz.errors import ViewError
from moe_fragment.viz.html_report import facts as page_facts
from moe_fragment.viz.html_report import figures as page_figures
from moe_fragment.viz.render import palette
from moe_fragment.viz.run import Run

FILE = "report.html"
"""Name of the page in a run directory."""


def write_page(run: str | Path | Sequence[str | Path], target: str | Path | None = None) -> Path:
    """Write the page of a run.

    Args:
        run: a run directory, or several clusters' directories of one run.
        target: the file; None for `report.html` in the first directory.

    Returns:
        Where it is.

    Raises:
        RunLogError: there is no readable run, or it has not finished a step.
        ViewError: the file cannot be written; what was there before still is.
    """
    opened = Run(run)
    path = opened.log.paths[0] / FILE if target is None else Path(target)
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
    """The page's HTML.

    Raises:
        RunLogError: the run has not finished a step, or its files cannot be read.
    """
    summary = run.log.summary()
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
        when=page_facts.when(run),
        took=format_duration(summary["elapsed_s"]) if summary["elapsed_s"] else "",
        tiles=page_facts.tiles(summary),
        setup=page_facts.setup(run),
        fleet=page_facts.fleet(run, summary),
        recipe=dump_yaml(to_standard(run.recipe), unicode=True) if run.recipe else "",
        overview=tables.overview(summary),
        absences=tables.absences(summary),
        seconds=tables.seconds(summary),
        stages=tables.stages(summary),
        links=page_facts.links(run),
        events=page_facts.events(run),
        recent=min(page_figures.RECENT, summary["steps"]),
        routing=page_figures.routing(run),
        progress=page_figures.progress(run),
        merges=page_figures.merges(run),
        twins=palette.DARK,
        **{
            name: getattr(palette, name.upper())
            for name in ("paper", "ink", "quiet", "grid", "shade", "notice")
        },
    )
