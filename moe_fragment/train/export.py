"""Turns the checkpoints of all clusters into one directory that plain `transformers` opens."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedConfig, PreTrainedModel

import moe_fragment.models.register  # noqa: F401 (makes the model type known)
from moe_fragment.data.tokenizer import export_tokenizer
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.stock import stock_equivalent
from moe_fragment.train.checkpoint import Checkpoint, CheckpointError, checkpoint_path, saved_steps
from moe_fragment.train.joined import JoinedModel
from moe_fragment.train.model_files import StateDict, by_layer, save_by_layer
from moe_fragment.train.pretrained import GENERATION


@dataclass(frozen=True)
class Exported:
    """What was written where."""

    path: Path
    step: int
    architecture: str
    """Class that opens it."""
    needs_moe_fragment: bool
    """Whether `import moe_fragment` must come first, because no stock class computes this model."""
    why: str
    """The options no stock class has, if it needs moe_fragment."""


def export(
    run: str | Path, out: str | Path, *, step: int | None = None, dtype: torch.dtype = torch.float32
) -> Exported:
    """Write the model of a run as a transformers directory, tokenizer included.

    Args:
        run: directory of the run, holding one directory per cluster.
        out: directory to write; must not hold anything yet.
        step: which checkpoint; default the newest that all clusters have.
        dtype: of the weights in the file.

    Raises:
        CheckpointError: a cluster's directory or checkpoint is missing or damaged, trunk copies differ, or `out`
            is not empty.
    """
    run, out = Path(run), Path(out)
    checkpoints = open_checkpoints(run, step)
    if out.exists() and any(out.iterdir()):
        raise CheckpointError(f"{out}: is not empty; choose another directory")
    first, joined = next(iter(checkpoints.values())), JoinedModel(checkpoints)
    config: PreTrainedConfig = AutoConfig.for_model(**first.manifest.model)
    why = ""
    convert: Callable[[StateDict], StateDict] = dict
    if isinstance(config, FragmentMoeConfig):
        try:
            config, convert = stock_equivalent(config)
        except ValueError as error:
            why = str(error)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    _check_fits(model, convert(joined.outline), first.path)
    _round(model, dtype)
    layers = by_layer(joined.outline)

    def read(keys: Sequence[str]) -> StateDict:
        return convert({name: joined.read(name) for key in keys for name in layers.get(key, ())})

    with _nothing_or_all(out):
        save_by_layer(model, read, out)
    tokenizer = first.path.parent.parent / "tokenizer"
    if tokenizer.is_dir():
        export_tokenizer(tokenizer, out)
    generation = first.path.parent.parent / GENERATION
    if generation.is_file():  # in place of what the model's configuration says
        shutil.copy(generation, out)
    return Exported(out, first.manifest.step, type(model).__name__, bool(why), why)


def _check_fits(model: PreTrainedModel, state: StateDict, where: Path) -> None:
    """Refuse weights that are not the model's, none missing and each of its shape."""
    expected, tied = model.state_dict(), set(model.all_tied_weights_keys)
    wrong = sorted((expected.keys() - state.keys() - tied) | (state.keys() - expected.keys()))
    wrong += [
        name for name in sorted(state.keys() & expected.keys()) if state[name].shape != expected[name].shape
    ]
    if wrong:
        raise CheckpointError(f"{where}: does not fit {type(model).__name__}: {wrong[:3]}")


@contextmanager
def _nothing_or_all(out: Path) -> Iterator[None]:
    """What is written inside into a directory that holds nothing is gone if it does not come to its end."""
    existed = out.exists()
    try:
        yield
    except BaseException:
        for path in out.glob("*"):
            path.unlink()
        if not existed:
            out.rmdir()
        raise


def _round(model: PreTrainedModel, dtype: torch.dtype) -> None:
    """Weights to `dtype`, except those that the class keeps in fp32 when it opens the file: they decide the routing."""
    kept = "|".join(map(re.escape, model._keep_in_fp32_modules_strict or ["(nothing)"]))
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        if tensor.is_floating_point() and not re.search(rf"(^|\.)({kept})($|\.)", name):
            tensor.data = tensor.data.to(dtype)


def open_checkpoints(run: Path, step: int | None = None) -> dict[str, Checkpoint]:
    """The checkpoints of all clusters of a run after the same step, by cluster.

    Raises:
        CheckpointError: see `export`.
    """
    directories = sorted(path.parent for path in run.glob("*/checkpoints"))
    if not directories:
        raise CheckpointError(f"{run}: no checkpoints of any cluster there")
    steps = {directory.name: saved_steps(directory) for directory in directories}
    steps = {name: saved for name, saved in steps.items() if saved} or steps
    for name in _left_behind(run, steps, step):
        steps.pop(name, None)
    common = set.intersection(*map(set, steps.values()))
    if step is None and not common:
        raise CheckpointError(f"{run}: no step that all clusters saved: {steps}")
    chosen = max(common) if step is None else step
    if chosen not in common:
        raise CheckpointError(
            f"{run}: step {chosen} was not saved by all clusters; they share {sorted(common)}"
        )
    opened = {name: Checkpoint(checkpoint_path(run / name, chosen)) for name in steps}
    for name, checkpoint in opened.items():
        absent = set(checkpoint.manifest.chain or checkpoint.manifest.placement.clusters) - set(opened)
        if absent:
            raise CheckpointError(
                f"{run}: cluster {name} shares its experts with {', '.join(sorted(absent))}, whose directory is not "
                f"here; copy the run directories of all clusters together first"
            )
    return opened


def _left_behind(run: Path, steps: Mapping[str, Sequence[int]], step: int | None) -> Sequence[str]:
    """Clusters that a chain has gone on without by a step, or by the newest; it has all their layers."""
    saved = [(own, name) for name, all_own in steps.items() for own in all_own if step in (None, own)]
    if saved:
        own, name = max(saved)
        with suppress(CheckpointError):  # which whoever needs it will say
            manifest = Checkpoint(checkpoint_path(run / name, own)).manifest
            return manifest.absent if manifest.chain else ()
    return ()


def whole_state(checkpoints: Mapping[str, Checkpoint]) -> dict[str, torch.Tensor]:
    """State dict (fp32) of the whole model, all at once; see `JoinedModel`.

    Raises:
        CheckpointError: copies that must be equal differ between clusters, or an expert is nowhere.
    """
    joined = JoinedModel(checkpoints)
    return {name: joined.read(name) for name in joined.outline}


def summary(exported: Exported) -> dict[str, Any]:
    """What `export --json` prints."""
    return {**exported.__dict__, "path": str(exported.path)}
