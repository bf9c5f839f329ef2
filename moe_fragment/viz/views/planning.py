"""An interactive notebook view of the planner's predictions for a fleet."""

from __future__ import annotations

import contextlib
import html
import shlex
import threading
from collections.abc import Callable, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any

import ipywidgets as widgets

from moe_fragment.planning import Plan
from moe_fragment.planning.catalogue import accelerators, find_accelerator, models
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.advice import summarize
from moe_fragment.planning.search.planner import PlanObjective, check
from moe_fragment.planning.search.recipe_writer import write_recipe
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.schema import ConfigError, FieldError
from moe_fragment.topology import Topology
from moe_fragment.units import exact_duration, exact_rate, parse_duration, parse_rate
from moe_fragment.viz.charts import Bars, Chart
from moe_fragment.viz.data.fleets import even_fleet, longest_rtt_s, scale_links, slowest_bytes_per_s
from moe_fragment.viz.data.planning import Comparison, SearchRequest, ranked
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.figures import planning as figures
from moe_fragment.viz.render.static import png
from moe_fragment.viz.views.background import BackgroundWorker
from moe_fragment.viz.views.base import View

_RATES = [
    f"{number} {unit}" for unit in ("Mbit/s", "Gbit/s") for number in (1, 2, 5, 10, 20, 50, 100, 200, 500)
]
_RTTS = [f"{number} ms" for number in (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 50, 70, 100, 150, 200, 300)]
_EVERY = (2, 5, 10, 20, 30, 50, 100, 200, 300, 500)
_SIZES = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024)
_MAX_CLUSTERS = 8
_WIDE = {"description_width": "80px"}


class PlanView(View):
    """Shows ranked plans, compute utilisation, required bandwidth, sync timelines, cost and memory for a fleet.

    The arguments from `model` to `objective` initialize controls of the same name. One more control, `plan`, is the
    index of the plan to explain and save. Clicking a plan's bar also selects it.

    Args:
        topology: a topology or its file; None for a homogeneous fleet.
        model: a model name from the planner's catalogue.
        clusters: the number of clusters. With a topology, they are taken from the start of its list.
        accelerator: the accelerator type of every cluster. Used only without a topology.
        size: the number of accelerators per cluster. Used only without a topology.
        bandwidth: the bandwidth of the slowest link. The other links are scaled in proportion.
        rtt: the longest round-trip time between clusters. The other links are scaled in proportion.
        every: steps between syncs (H) in the charts that compare sync methods. The plan search chooses its own H.
        objective: whether to rank the `fastest` or the `cheapest` plan first.
        batch: the global batch size in sequences.
        tokens: total training tokens, for estimating duration and cost.

    Raises:
        ViewError: if an argument is invalid.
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
        self._search: BackgroundWorker[tuple[SearchRequest, int], Plan | str] = BackgroundWorker(
            self._work, self._on_result
        )
        with user_errors():
            self._topology = Topology.load(topology) if isinstance(topology, str | Path) else topology
            self._job_options = {"sequence_length": sequence_length, "batch": batch, "tokens": tokens}
            self._comparison = Comparison()
            self._answer: tuple[SearchRequest | None, Plan | str] = None, ""
            self._missing = False
            self._listed: tuple[PlanRow, ...] = ()
            self._selected: PlanRow | None = None
            self._selected_index = 0
            self.rows: tuple[PlanRow, ...] = ()
            """The ranked plans, best first."""
            self.advice: tuple[str, ...] = ()
            """The explanation of the selected plan, followed by the planner's advice."""
            if every < 1:
                raise ViewError(f"every: expected at least 1 step between two syncs, got {every}")
            controls = {
                "model": _dropdown("model", tuple(models()), model),
                "clusters": self._clusters(clusters),
                **({} if self._topology else _hardware(accelerator, size)),
                "bandwidth": self._rate(bandwidth),
                "rtt": self._rtt(rtt),
                "every": _slider("H", _EVERY, every, key=float),
                "objective": _dropdown("rank by", ("fastest", "cheapest"), objective),
                "plan": widgets.Dropdown(options=[("-", 0)], description="plan", layout={"width": "440px"}),
            }
            self._advice_html = widgets.HTML(layout={"flex": "1 1 100%"})
            self._file = widgets.Text("planned.yaml", description="save as", layout={"width": "260px"})
            self._save = widgets.Button(description="save as a recipe")
            self._saved = widgets.HTML()
            super().__init__(controls, height=380)
        self._save.on_click(self._save_clicked)
        self._request_search()

    def toolbar(self) -> list[Any]:
        """Return the controls, the widgets for saving a recipe, and the planner's advice."""
        return [*super().toolbar(), self._file, self._save, self._saved, self._advice_html]

    @property
    def told(self) -> tuple[str, ...]:
        """Backward-compatible alias of `advice`."""
        return self.advice

    def question(self) -> SearchRequest:
        """Build the planner's inputs from the controls. Raise ConfigError or FieldError if they are invalid."""
        state = self.state
        topology = self._topology
        if topology is None:
            topology = even_fleet(
                clusters=state["clusters"], size=state["size"], accelerator=state["accelerator"]
            )
        else:
            topology = topology.only(topology.names[: state["clusters"]])
        topology = scale_links(
            topology, bytes_per_s=parse_rate(state["bandwidth"]), rtt_s=parse_duration(state["rtt"])
        )
        return SearchRequest(Job(model=state["model"], **self._job_options), topology, state["objective"])

    @property
    def plan(self) -> Plan:
        """The planner's result for the model and fleet that are selected in the view.

        Blocks until the background search finishes. Raises ViewError if there is no feasible training plan.
        """
        question = self.question()
        while self._answer[0] != question and not self._search.wait(0.05):
            pass
        with self._lock:  # wait for the redraw to finish
            result = self._answer[1]
        if isinstance(result, str):
            raise ViewError(result)
        return result

    @property
    def chosen(self) -> PlanRow:
        """The plan selected in the `plan` control. Raises ViewError if no plan fits."""
        if not self.rows:
            raise ViewError(
                str(self._answer[1]) or "no training plan has been found for the selected model and fleet"
            )
        return self.rows[self.state["plan"]]

    def charts(self) -> dict[str, Chart]:
        """Build the charts without waiting for the search. The ranking is partial until the search finishes."""
        question, every = self.question(), self.state["every"]
        fleet, _ = question.fleet()
        check(question.job, fleet, question.objective)
        methods = self._comparison.methods(question.job, fleet, every)
        self._missing = methods.missing
        known = self._answer[0] == question
        result = self._answer[1] if known else None
        plan = result if isinstance(result, Plan) else None
        self.rows = ranked(plan, list(methods.rows.values()), question.objective)
        self._update_plan_options()
        self._update_advice(plan)
        if isinstance(result, str):
            self.show_message(result)
        else:
            self.show_message("" if known and not self._missing else "planning ...", trouble=False)
        suffix = "" if known else f" at H = {every} (search in progress)"
        return {
            "plans": figures.ranked_plans(self.rows, suffix),
            "utilisation": figures.utilisation_curves(methods, every),
            "needed": figures.needed_bandwidth(methods, every),
            "timeline": figures.timelines(methods, every),
            "table": figures.plan_table(self.rows, self.state["plan"] if self.rows else None, suffix),
        }

    def clicked(self, panel: str, key: str) -> None:
        """Select the plan whose bar was clicked."""
        chart = self.panels["plans"]
        if panel == "plans" and isinstance(chart, Bars) and key in chart.names:
            self._controls["plan"].value = chart.names.index(key)

    def redraw(self) -> None:
        """Redraw the charts with the planner's results so far, and compute missing results in the background."""
        super().redraw()
        self._request_search()

    def picture(self) -> bytes:
        """Wait for the search, then render all figures and the advice as one PNG image."""
        self._search.wait()
        charts = list(self.panels.values())
        return png([*charts, figures.advice_table(self.advice)], self._columns)

    def _update_plan_options(self) -> None:
        """Refill the `plan` dropdown with the ranked training plans, best first.

        A plan that the user has picked stays selected when the ranking changes.
        """
        pick = self._controls["plan"]
        if pick.value != self._selected_index:
            self._selected = self._listed[pick.value] if pick.value else None
        self._listed = self.rows
        options = [
            (f"{index} {row.name}, {row.placement}", index - 1)
            for index, row in enumerate(self.rows, start=1)
        ]
        if options != list(pick.options):
            with contextlib.suppress(ValueError):  # no observer is attached during construction
                pick.unobserve(self._changed, "value")
            pick.options = options or [("-", 0)]
            pick.value = _find_plan(self._selected, self.rows)
            pick.observe(self._changed, "value")
        self._selected_index = pick.value

    def _update_advice(self, plan: Plan | None) -> None:
        """Display the explanation of the selected plan and the planner's advice."""
        lines = []
        if self.rows:
            row = self.chosen
            lines.append(f"{row.name}, {row.placement}, on {', '.join(row.clusters)}: {summarize(row)}")
        self.advice = (*lines, *(() if plan is None else (*plan.advice, *plan.unlaunched)))
        self._advice_html.value = "".join(
            f'<div style="line-height: 1.5">{html.escape(text)}.</div>' for text in self.advice
        )

    def _request_search(self) -> None:
        """Start a background search for training plans, if one is needed.

        A search is needed if the planner's inputs have changed, or if some predictions have not been computed yet.
        """
        with contextlib.suppress(ConfigError, FieldError):
            question = self.question()
            if question != self._answer[0] or self._missing:
                self._search.submit((question, self.state["every"]))

    def _work(self, request: tuple[SearchRequest, int], check: Callable[[], None]) -> Plan | str:
        """Run the planner and return its ranked plans, or an error message. The worker thread calls this.

        `request` holds the search inputs and the sync interval, in steps, that the charts show. The simulations for
        those charts run here too, so that drawing is quick. `check` is called often and may raise to cancel.
        """
        question, every = request
        answer = self._answer[1]
        try:
            if question != self._answer[0]:
                answer = question.plan(check)
                self._on_result(request, answer)
            self._comparison.methods(question.job, question.fleet()[0], every, check)
        except (ConfigError, FieldError) as error:
            return str(error)
        return answer

    def _on_result(self, request: tuple[SearchRequest, int], answer: Plan | str) -> None:
        with self._lock:
            self._answer = request[0], answer
            self.redraw()

    def save(self, path: str | Path) -> Path:
        """Write the selected plan and its topology as a recipe for `moe-fragment launch`.

        Raises:
            ViewError: if the plan cannot be launched or the file already exists.
        """
        with user_errors():
            return write_recipe(self.chosen, self.question().topology, Path(path))

    def _save_clicked(self, _: Any) -> None:
        self._save.disabled = True
        self._saved.value = "writing ..."
        threading.Thread(target=self._save_and_report, name="moe-fragment-save", daemon=True).start()

    def _save_and_report(self) -> None:
        try:
            path = self.save(self._file.value)
            hosts = "" if self._topology else "put your hosts into its topology, then "
            message = f"Wrote {path}: {hosts}run moe-fragment launch {shlex.quote(str(path))}"
        except ViewError as error:
            message = str(error)
        finally:
            self._save.disabled = False
        self._saved.value = html.escape(message)

    def close(self) -> None:
        """Cancel the background search and remove the widget."""
        with contextlib.suppress(AttributeError):  # `close` also runs if the constructor fails
            self._search.cancel()
        super().close()

    def _clusters(self, given: int | None) -> Any:
        limit = _MAX_CLUSTERS if self._topology is None else len(self._topology.names)
        if limit < 2:
            raise ViewError(f"topology: expected at least 2 clusters, got {limit}")
        initial = given if given is not None else 2 if self._topology is None else limit
        if not 2 <= initial <= limit:
            raise ViewError(f"clusters: expected a number of clusters from 2 to {limit}, got {initial}")
        return _slider("clusters", tuple(range(2, limit + 1)), initial, key=float)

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


def _find_plan(selected: PlanRow | None, rows: Sequence[PlanRow]) -> int:
    """Return the index of the plan in `rows` that best matches `selected`.

    An exact match is preferred, then the first plan with the same sync method and expert placement. Without a match,
    the result is 0, the index of the top-ranked plan.
    """
    for key in (attrgetter("name", "placement"), attrgetter("method", "placement")):
        for index, row in enumerate(rows):
            if selected is not None and key(row) == key(selected):
                return index
    return 0


def _hardware(accelerator: str, size: int) -> dict[str, Any]:
    rows = accelerators()
    supported = tuple(name for name, row in rows.items() if "bf16" not in row.lacks)
    try:
        name = find_accelerator(rows, accelerator)
    except ValueError as error:
        raise ViewError(f"accelerator: {error}") from None
    return {
        "accelerator": _dropdown("accelerator", supported, name),
        "size": _slider("per cluster", _SIZES, size, key=float),
    }


def _dropdown(label: str, options: Sequence[str], value: str) -> Any:
    if value not in options:
        raise ViewError(f"{label}: expected one of {', '.join(options)}, got {value!r}")
    return widgets.Dropdown(
        options=options, value=value, description=label, layout={"width": "270px"}, style=_WIDE
    )


def _slider(label: str, options: Sequence[Any], value: Any, *, key: Callable[[Any], float]) -> Any:
    """Create a slider over discrete options, inserting `value` in `key` order if it is not among them."""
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
