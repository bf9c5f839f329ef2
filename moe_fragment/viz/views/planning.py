"""Plan a fleet: what clusters joined by slow links can train, answered while sliders move."""

from __future__ import annotations

import contextlib
import html
import shlex
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import ipywidgets as widgets

from moe_fragment.planning import Plan
from moe_fragment.planning.catalogue import accelerators, find_accelerator, models
from moe_fragment.planning.job import Job
from moe_fragment.planning.planner import PlanObjective, check
from moe_fragment.planning.search.advice import summarize
from moe_fragment.planning.search.recipe_writer import write_recipe
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.schema import ConfigError, FieldError
from moe_fragment.topology import Topology
from moe_fragment.units import exact_duration, exact_rate, parse_duration, parse_rate
from moe_fragment.viz.charts import Bars, Chart
from moe_fragment.viz.data.fleets import even_fleet, joined, longest_rtt_s, slowest_bytes_per_s
from moe_fragment.viz.data.planning import Comparison, SearchQuestion, ranked
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.figures import planning as figures
from moe_fragment.viz.render.static import png
from moe_fragment.viz.views.background import Newest
from moe_fragment.viz.views.base import View

_RATES = [
    f"{number} {unit}" for unit in ("Mbit/s", "Gbit/s") for number in (1, 2, 5, 10, 20, 50, 100, 200, 500)
]
_RTTS = [f"{number} ms" for number in (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 50, 70, 100, 150, 200, 300)]
_EVERY = (2, 5, 10, 20, 30, 50, 100, 200, 300, 500)
_SIZES = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)
_MOST_CLUSTERS = 8
_WIDE = {"description_width": "80px"}


class PlanView(View):
    """Ranked plans, compute utilisation by bandwidth, bandwidth needed, a timeline of each method, cost and memory.

    Controls: `model`; `clusters` (of a topology the first so many); `accelerator` and `size` of each cluster (not with
    a topology); `bandwidth` of the slowest link and `rtt` of the longest, with which all others change in proportion;
    `every`, the H of the methods that are compared, while the search for the best plan chooses its own; `objective`;
    `plan`, the place in the ranking of the one that is told about and saved, which a click on its bar chooses too.

    Args:
        topology: a file or a topology; None for an even fleet.
        model: a name of the planner's catalogue.
        clusters, accelerator, size, bandwidth, rtt, every, objective: where the controls begin.
        sequence_length: tokens.
        batch: sequences per step over the whole fleet.
        tokens: of the whole training, for its days and dollars.

    Raises:
        ViewError: one sentence on what cannot be.
    """

    def __init__(
        self,
        topology: Topology | str | Path | None = None,
        model: str = "Qwen3-30B-A3B",
        *,
        clusters: int | None = None,
        accelerator: str = "h100",
        size: int = 64,
        bandwidth: str | None = None,
        rtt: str | None = None,
        every: int = 30,
        objective: PlanObjective = "fastest",
        sequence_length: int = 4096,
        batch: int = 1024,
        tokens: float = 1e11,
    ) -> None:
        self._search: Newest[tuple[SearchQuestion, int], Plan | str] = Newest(self._work, self._found)
        with sentences():
            self._topology = Topology.load(topology) if isinstance(topology, str | Path) else topology
            self._given = {"sequence_length": sequence_length, "batch": batch, "tokens": tokens}
            self._comparison = Comparison()
            self._answer: tuple[SearchQuestion | None, Plan | str] = None, ""
            self._missing = False
            self._listed: tuple[PlanRow, ...] = ()
            self._about: PlanRow | None = None
            self._place = 0
            self.rows: tuple[PlanRow, ...] = ()
            """Plans of the ranking, the best first."""
            self.told: tuple[str, ...] = ()
            """What the plan says in words."""
            if every < 1:
                raise ViewError(f"every: expected at least 1 step between two syncs, got {every}")
            controls = {
                "model": _list("model", tuple(models()), model),
                "clusters": self._clusters(clusters),
                **({} if self._topology else _hardware(accelerator, size)),
                "bandwidth": self._rate(bandwidth),
                "rtt": self._rtt(rtt),
                "every": _slider("H", _EVERY, every, key=float),
                "objective": _list("rank by", ("fastest", "cheapest"), objective),
                "plan": widgets.Dropdown(
                    options=[("-", 0)], description="about plan", layout={"width": "440px"}
                ),
            }
            self._words = widgets.HTML(layout={"flex": "1 1 100%"})
            self._file = widgets.Text("planned.yaml", description="save as", layout={"width": "260px"})
            self._save = widgets.Button(description="save as a recipe")
            self._saved = widgets.HTML()
            super().__init__(controls, height=380)
        self._save.on_click(self._save_clicked)
        self._ask()

    def toolbar(self) -> list[Any]:
        """The controls with what saves a recipe, and below them what the plan says."""
        return [*super().toolbar(), self._file, self._save, self._saved, self._words]

    # -- what is asked ----------------------------------------------------------------------------------------

    def question(self) -> SearchQuestion:
        """What the controls ask of the planner.

        Raises:
            ConfigError, FieldError: it makes no sense.
        """
        now = self.state
        topology = self._topology
        if topology is None:
            topology = even_fleet(clusters=now["clusters"], size=now["size"], accelerator=now["accelerator"])
        else:
            topology = topology.only(topology.names[: now["clusters"]])
        topology = joined(
            topology, bytes_per_s=parse_rate(now["bandwidth"]), rtt_s=parse_duration(now["rtt"])
        )
        return SearchQuestion(Job(model=now["model"], **self._given), topology, now["objective"])

    @property
    def plan(self) -> Plan:
        """The ranked plan of the present question; waits for it.

        Raises:
            ViewError: there is none, and why.
        """
        question = self.question()
        while self._answer[0] != question and not self._search.wait(0.05):
            pass
        with self._busy:  # until it is drawn
            found = self._answer[1]
        if isinstance(found, str):
            raise ViewError(found)
        return found

    @property
    def chosen(self) -> PlanRow:
        """The row that the control `plan` points at.

        Raises:
            ViewError: nothing fits.
        """
        if not self.rows:
            raise ViewError(str(self._answer[1]) or "there is no plan")
        return self.rows[self.state["plan"]]

    # -- what is drawn ----------------------------------------------------------------------------------------

    def charts(self) -> dict[str, Chart]:
        """All five; methods at once, the ranked plan as far as it is known."""
        question, every = self.question(), self.state["every"]
        fleet, _ = question.fleet()
        check(question.job, fleet, question.objective)
        methods = self._comparison.methods(question.job, fleet, every)
        self._missing = methods.missing
        known = self._answer[0] == question
        found = self._answer[1] if known else None
        plan = found if isinstance(found, Plan) else None
        self.rows = ranked(plan, list(methods.rows.values()), question.objective)
        self._offer()
        self._tell(plan)
        if isinstance(found, str):
            self.say(found)
        else:
            self.say("" if known and not self._missing else "planning ...", trouble=False)
        words = "" if known else f" at H = {every}, others are being planned"
        return {
            "plans": figures.ranked_plans(self.rows, words),
            "utilisation": figures.utilisation_curves(methods, every),
            "needed": figures.needed_bandwidth(methods, every),
            "timeline": figures.timelines(methods, every),
            "table": figures.plan_table(self.rows, self.state["plan"] if self.rows else None, words),
        }

    def clicked(self, panel: str, key: str) -> None:
        """Choose the plan of a bar."""
        chart = self.panels["plans"]
        if panel == "plans" and isinstance(chart, Bars) and key in chart.names:
            self._controls["plan"].value = chart.names.index(key)

    def redraw(self) -> None:
        """Draw what is known, and plan what is not."""
        super().redraw()
        self._ask()

    def picture(self) -> bytes:
        """All figures and sentences as a PNG file, once everything is planned."""
        self._search.wait()
        charts = list(self.panels.values())
        return png([*charts, figures.sentences(self.told)], self._columns)

    def _offer(self) -> None:
        """List the ranking in the control `plan`; who chose a plan goes on reading about it wherever it ranks."""
        pick = self._controls["plan"]
        if pick.value != self._place:
            self._about = self._listed[pick.value] if pick.value else None
        self._listed = self.rows
        options = [
            (f"{place} {row.name}, {row.placement}", place - 1)
            for place, row in enumerate(self.rows, start=1)
        ]
        if options != list(pick.options):
            with contextlib.suppress(ValueError):  # it is not observed before the view is whole
                pick.unobserve(self._changed, "value")
            pick.options = options or [("-", 0)]
            pick.value = _found_again(self._about, self.rows)
            pick.observe(self._changed, "value")
        self._place = pick.value

    def _tell(self, plan: Plan | None) -> None:
        """Say in words what there is to say."""
        told = []
        if self.rows:
            row = self.chosen
            told.append(f"{row.name}, {row.placement}, on {', '.join(row.clusters)}: {summarize(row)}")
        self.told = (*told, *(() if plan is None else (*plan.advice, *plan.unlaunched)))
        self._words.value = "".join(
            f'<div style="line-height: 1.5">{html.escape(text)}.</div>' for text in self.told
        )

    # -- the search -------------------------------------------------------------------------------------------

    def _ask(self) -> None:
        """Plan what is not known."""
        with contextlib.suppress(ConfigError, FieldError):
            question = self.question()
            if question != self._answer[0] or self._missing:
                self._search.ask((question, self.state["every"]))

    def _work(self, asked: tuple[SearchQuestion, int], check: Callable[[], None]) -> Plan | str:
        """The plan, or why there is none; also works out the methods that take seconds."""
        question, every = asked
        answer = self._answer[1]
        try:
            if question != self._answer[0]:
                answer = question.plan(check)
                self._found(asked, answer)
            self._comparison.methods(question.job, question.fleet()[0], every, check)
        except (ConfigError, FieldError) as error:
            return str(error)
        return answer

    def _found(self, asked: tuple[SearchQuestion, int], answer: Plan | str) -> None:
        with self._busy:
            self._answer = asked[0], answer
            self.redraw()

    # -- recipes ----------------------------------------------------------------------------------------------

    def save(self, path: str | Path) -> Path:
        """Write the chosen plan as a recipe with its topology, which `moe-fragment launch` takes.

        Raises:
            ViewError: `launch` cannot run that plan, or there is such a file; one sentence.
        """
        with sentences():
            return write_recipe(self.chosen, self.question().topology, Path(path))

    def _save_clicked(self, _: Any) -> None:
        self._save.disabled = True
        self._saved.value = "writing ..."
        threading.Thread(target=self._save_and_say, name="moe-fragment-save", daemon=True).start()

    def _save_and_say(self) -> None:
        try:
            path = self.save(self._file.value)
            hosts = "" if self._topology else "put your hosts into its topology, then "
            said = f"{path} is written: {hosts}moe-fragment launch {shlex.quote(str(path))}"
        except ViewError as error:
            said = str(error)
        finally:
            self._save.disabled = False
        self._saved.value = html.escape(said)

    def close(self) -> None:
        """Stop planning, and take the view away."""
        with contextlib.suppress(AttributeError):  # a view that could not be made is closed too
            self._search.drop()
        super().close()

    # -- controls ---------------------------------------------------------------------------------------------

    def _clusters(self, given: int | None) -> Any:
        most = _MOST_CLUSTERS if self._topology is None else len(self._topology.names)
        if most < 2:
            raise ViewError(f"topology: expected at least 2 clusters, got {most}")
        begin = given if given is not None else 2 if self._topology is None else most
        if not 2 <= begin <= most:
            raise ViewError(f"clusters: expected 2 to {most}, got {begin}")
        return _slider("clusters", tuple(range(2, most + 1)), begin, key=float)

    def _rate(self, given: str | None) -> Any:
        if given is None:
            given = "1 Gbit/s" if self._topology is None else exact_rate(slowest_bytes_per_s(self._topology))
        if not parse_rate(given) > 0:
            raise ViewError(f"bandwidth: expected more than 0, got {given}")
        return _slider("bandwidth", _RATES, given, key=parse_rate)

    def _rtt(self, given: str | None) -> Any:
        if given is None:
            given = "30 ms" if self._topology is None else exact_duration(longest_rtt_s(self._topology))
        return _slider("round trip", _RTTS, given, key=parse_duration)


def _found_again(about: PlanRow | None, rows: Sequence[PlanRow]) -> int:
    """Place of a plan in another ranking, or of one of its kind; else of the best."""
    if about is not None:
        for place, row in enumerate(rows):
            if (row.name, row.placement) == (about.name, about.placement):
                return place
        for place, row in enumerate(rows):
            if (row.method, row.placement) == (about.method, about.placement):
                return place
    return 0


def _hardware(accelerator: str, size: int) -> dict[str, Any]:
    rows = accelerators()
    able = tuple(name for name, row in rows.items() if "bf16" not in row.lacks)
    try:
        name = find_accelerator(rows, accelerator)
    except ValueError as error:
        raise ViewError(f"accelerator: {error}") from None
    return {
        "accelerator": _list("accelerator", able, name),
        "size": _slider("per cluster", _SIZES, size, key=float),
    }


def _list(label: str, options: Sequence[str], value: str) -> Any:
    if value not in options:
        raise ViewError(f"{label}: expected one of {', '.join(options)}, got {value!r}")
    return widgets.Dropdown(
        options=options, value=value, description=label, layout={"width": "270px"}, style=_WIDE
    )


def _slider(label: str, options: Sequence[Any], value: Any, *, key: Callable[[Any], float]) -> Any:
    """A slider over values that are written with their unit; one that is not among them finds its place."""
    numbers = [key(option) for option in options]
    given = key(value)
    if given in numbers:
        value = options[numbers.index(given)]
    else:
        options = sorted([*options, value], key=key)
    return widgets.SelectionSlider(
        options=options,
        value=value,
        description=label,
        continuous_update=False,
        layout={"width": "330px"},
        style=_WIDE,
    )
