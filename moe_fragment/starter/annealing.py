"""Points from a new stage on plain text to a cool-down, which would keep the earlier run's optimizer state."""

from __future__ import annotations

import itertools
import os
import shlex
from collections.abc import Iterator
from typing import Any

from moe_fragment.catalog.restore import restorable_states
from moe_fragment.data.corpora.source_files import SourceFiles
from moe_fragment.schema import ConfigError, dump_yaml
from moe_fragment.settings.data import CORPUS
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.cooldown import has_cooled_down, plan_cooldown, rate_at
from moe_fragment.starter.datasets import has_one_document
from moe_fragment.starter.proposal import Proposal
from moe_fragment.starter.stage import Stage
from moe_fragment.starter.trained_run import TrainedRun
from moe_fragment.train.preflight.planned_recipe import written_fields


def annealing_notes(stage: Stage, proposal: Proposal, *, has_given_step: bool) -> Iterator[str]:
    """Yield the command that anneals the earlier run on the proposal's text, if that is a pre-training run."""
    if stage.run is None or proposal.sample is None or proposal.sample.is_examples:
        return
    assert stage.source.step is not None
    try:
        run = TrainedRun(stage.run)
        if not _is_pretraining(run.recipe):
            return
        step = stage.source.step if has_given_step else _best_step(run, stage.source.step)
        overrides = _data_overrides(run.recipe, proposal.recipe)
        plan_cooldown(TrainedRun(stage.run, overrides), step, None)
    except ConfigError:  # The run is a script's, has no step to cool down from, or cannot read this text.
        return
    command = shlex.join(["moe-fragment", "cooldown", stage.run, "--step", str(step), *overrides])
    yield (
        "this recipe starts a new optimizer; to anneal the run on this text instead, with its optimizer state and "
        f"learning rate, run: {command}"
    )


def _is_pretraining(recipe: Recipe) -> bool:
    model = recipe.model
    return model.pretrained is None or (
        recipe.data.has_corpora and model.lora is None and model.adapter is None
    )


def _best_step(run: TrainedRun, last_step: int) -> int:
    """Return the newest kept step of the stable phase, or else the newest one before the end of the decay."""
    train = run.trained.train
    steps = [state.step for state in restorable_states(run.catalog) if 0 < state.step <= last_step]
    steps = [step for step in steps if not has_cooled_down(run, step)]
    stable = [step for step in steps if train.schedule == "wsd" and rate_at(run, step) == train.learning_rate]
    return max(stable or steps, default=last_step)


def _data_overrides(trained: Recipe, proposed: Recipe) -> list[str]:
    """Return the overrides that replace a run's datasets by the proposed ones.

    Raises:
        ConfigError: the run reads corpora, and a dataset cannot be one.
    """
    known = written_fields(trained).get("data", {}).get("domains", {})
    domains: dict[str, Any] = {}
    for name, fields in written_fields(proposed)["data"]["domains"].items():
        same = next((key for key, each in known.items() if _is_same_text(each, fields)), None)
        if same is None:  # A dataset's position belongs to its name.
            names = itertools.chain([name], (f"{name}_{number}" for number in itertools.count(2)))
            free = next(each for each in names if each not in known and each not in domains)
            domains[free] = fields | {"source": CORPUS if trained.data.has_corpora else "files"}
        else:
            domains[same] = {key: value for key, value in known[same].items() if key != "weight"}
            domains[same] |= {key: value for key, value in fields.items() if key == "weight"}
    if trained.data.has_corpora:
        data = type(trained.data).model_validate({"domains": domains})
        if any(has_one_document(SourceFiles(data, name, trained.fleet().names[0])) for name in domains):
            raise ConfigError("--data: no whole document can be held out")
    overrides = [f"data.domains={dump_yaml(domains, one_line=True)}"]
    return [*overrides, "data.mixture={}"] if trained.data.mixture else overrides


def _is_same_text(first: dict[str, Any], second: dict[str, Any]) -> bool:
    locations = [fields.get("files") for fields in (first, second)]
    if not all(isinstance(location, str) for location in locations):
        return False
    return len({os.path.abspath(str(location)) for location in locations}) == 1
