"""Observes and disturbs the ranks of a `SpotFleet`, whose processes import this module first.

Each rank appends to its own ledger file in the machine's directory; `tests.fleet.ledger` reads them. A record names
states of the model by a hash of the trainable weights. Nothing here reads the product's record of its data.

`Machine.control` sets these keys of `CONTROL_FILE`, which every training forward pass reads:

* `idle_s`: sleep for so long.
* `stall_after`: block once this many steps are trained on this machine, until the key is changed.
* `corrupt`: overwrite a weight with a huge value after the next step, once for each new number.

The environment variable `TOKENIZE_S` adds so many seconds to opening a dataset. With `SLOW_CATCH_UP`, a joining
cluster does not receive the weights within the fleet's initial pause, as with a large model.
SIGUSR1 makes a process print the stacks of its threads.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import re
import signal
import time
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import nn

from moe_fragment.data import mixture
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.fabric import Fabric
from moe_fragment.sync import SyncReport
from moe_fragment.sync.local_steps import catch_up
from moe_fragment.sync.local_steps.fragment import DiLoCoFragment, InFlight
from moe_fragment.sync.local_steps.overlapped import OverlappedStrategy, OverlappedSync
from moe_fragment.sync.local_steps.strategy import DiLoCoStrategy
from moe_fragment.sync.sharded_state import is_expert
from tests.fleet.ledger import CONTROL_FILE, LEDGER_FILE, hash_values, split_parts, weights_of

_CORRUPT_VALUE = 6.6e37
_MARKER = re.compile(r"<(\d{5})>")
_TOKENIZER = byte_tokenizer()
_CHARACTERS = {_TOKENIZER.encode(text, add_special_tokens=False)[0]: text for text in "<0123456789>"}


def _control() -> dict[str, Any]:
    path = Path(CONTROL_FILE)
    return dict(json.loads(path.read_text())) if path.exists() else {}


def _append(**record: Any) -> None:
    with open(LEDGER_FILE.format(os.getpid()), "a") as file:
        file.write(json.dumps({"time": time.time(), "rank": int(os.environ["RANK"]), **record}) + "\n")


class _Part:
    """Follows the trainable weights of the trunk or of the experts, which are merged separately."""

    def __init__(self, name: str, parameters: list[torch.Tensor]) -> None:
        self.name = name
        self.state = ""
        """The name of the weights when they were last observed."""
        self._parameters = parameters

    def observe(self) -> str:
        """Name the current weights."""
        weights = hash_values(self._parameters)
        if weights_of(self.state) != weights:
            self.state = weights
        return self.state

    def record_update(self, kind: str, label: str, **fields: Any) -> None:
        """Record a change of the weights. With a learning rate of 0 there is none, so `label` extends their name."""
        before = self.state
        if self.observe() == before:
            self.state = f"{weights_of(before)}+{label}"
        _append(kind=kind, part=self.name, before=before, after=self.state, **fields)


class _Observer:
    """Follows the tokens and the weights of this rank."""

    def __init__(self) -> None:
        self._parts: list[_Part] = []
        self._steps = 0
        self._corruption = 0.0
        self._is_in_step = False
        self._examples: list[int] = []
        self._text = ""
        """The tokens of the running forward pass, one character each, until a gradient hook has taken them."""

    def after_module(self, module: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        """Read the tokens at the embedding, and their gradients at the first norm that has any."""
        if not (module.training and torch.is_grad_enabled()):
            return
        if isinstance(module, nn.Embedding):
            self._pace()
            self._is_in_step = True
            for part in self._parts:
                part.observe()
            self._text = "".join(_CHARACTERS.get(token, " ") for token in inputs[0].flatten().tolist())
        elif self._text and type(module).__name__.endswith("RMSNorm") and output.requires_grad:
            markers = [*_MARKER.finditer(self._text)]
            self._text = ""
            output.register_hook(lambda gradient: self._note_examples(markers, gradient))

    def _note_examples(self, markers: list[re.Match[str]], gradient: torch.Tensor) -> None:
        """Count the examples that have a gradient. A rank without data runs a placeholder, which has none."""
        gradient_TD = gradient.flatten(0, -2)
        for marker in markers:
            if gradient_TD[marker.start() : marker.end()].count_nonzero():
                self._examples.append(int(marker[1]))

    def _pace(self) -> None:
        time.sleep(_control().get("idle_s", 0.0))
        while _control().get("stall_after") == self._steps:
            time.sleep(0.1)

    def attach(self, strategy: DiLoCoStrategy) -> None:
        """Find the model's trainable weights."""
        model = strategy.layout.shards.engine.module
        trainable = {name: weight for name, weight in model.named_parameters() if weight.requires_grad}
        self._parts = [_Part(name, weights) for name, weights in split_parts(trainable).items() if weights]

    def before_sync(self, strategy: DiLoCoStrategy, step: int, tokens: float) -> None:
        """Record the step that has just been trained, before another cluster can receive it."""
        fabric = strategy.layout.fabric
        if self._is_in_step:
            for part in self._parts if tokens else ():  # without tokens, the step was skipped
                part.record_update("step", f"{fabric.cluster}.{step}", step=step, examples=self._examples)
            self._steps += 1
            self._is_in_step = False
            self._examples = []
            if self._should_corrupt(fabric):
                self._corrupt(strategy)
        self.record_offer(fabric, step)

    def record_offer(self, fabric: Fabric, step: int) -> None:
        """Record the weights with which this cluster enters an outer step."""
        for part in self._parts:
            _append(kind="offer", part=part.name, cluster=fabric.cluster, step=step, weights=part.observe())

    @torch.no_grad()
    def _corrupt(self, strategy: DiLoCoStrategy) -> None:
        shards = strategy.layout.shards
        shards.masters()[0][0] = _CORRUPT_VALUE
        shards.publish_masters()
        for part in self._parts:
            before = part.state
            if part.observe() != before:
                _append(kind="corruption", part=part.name, before=before, after=part.state)

    def _should_corrupt(self, fabric: Fabric) -> bool:
        request = _control().get("corrupt") or self._corruption
        is_due = bool(fabric.cluster_min(int(request != self._corruption)))
        if is_due:
            self._corruption = request
        return is_due

    def after_sync(self, step: int, reports: list[SyncReport]) -> None:
        """Record whose weights an outer step has merged, and its result."""
        for part in self._parts:
            own = [report for report in reports if report.experts == (part.name == "experts")]
            if merged := [report for report in own if report.outcome == "merged"]:
                part.record_update("merge", str(step), step=step, clusters=merged[-1].contributors)

    def after_overlapped_merge(self, fragment: DiLoCoFragment, report: SyncReport) -> None:
        """Record the new global weights, and the local ones that add this cluster's later steps to them."""
        fabric = fragment.vector.fabric
        own = [
            (name, fragment.global_weights[start : start + size])
            for name, _, size, start in fragment.vector.pieces()
        ]
        pieces = [piece for rank in fabric.cluster_gather(own) for piece in rank]
        for part in self._parts:
            fields = {"part": part.name, "step": report.captured}
            merged = hash_values(
                values for name, values in pieces if is_expert(name) == (part.name == "experts")
            )
            _append(kind="merge", after=merged, clusters=report.contributors, **fields)
            local = part.state
            if report.captured == report.step:
                part.state = merged
                continue
            part.state = f"{weights_of(part.observe())}+rebased{fabric.cluster}.{report.step}"
            _append(
                kind="rebase", before=merged, after=part.state, local=local, cluster=fabric.cluster, **fields
            )


_observer = _Observer()
_init = DiLoCoStrategy.__init__
_outer_steps = DiLoCoStrategy.outer_steps
_apply = OverlappedSync._apply
_open_domain = mixture.open_domain
_start_catch_up = catch_up.DiLoCoCatchUp.start


def _slow_open_domain(*arguments: Any, **options: Any) -> Any:
    time.sleep(float(os.environ.get("TOKENIZE_S", 0)))
    return _open_domain(*arguments, **options)


def _slow_start_catch_up(self: catch_up.DiLoCoCatchUp, *arguments: Any, **options: Any) -> None:
    with contextlib.ExitStack() as stack:
        if os.environ.get("SLOW_CATCH_UP"):
            stack.enter_context(mock.patch.object(catch_up, "_FIRST_ELEMENTS", 1))
            stack.enter_context(mock.patch.object(catch_up, "_next_chunk_size", return_value=1))
        _start_catch_up(self, *arguments, **options)


def _observed_init(self: DiLoCoStrategy, *arguments: Any, **options: Any) -> None:
    _init(self, *arguments, **options)
    _observer.attach(self)


def _observed_outer_steps(self: DiLoCoStrategy, step: int, tokens: float, **options: Any) -> Any:
    _observer.before_sync(self, step, tokens)
    reports = []
    for report in _outer_steps(self, step, tokens, **options):
        reports.append(report)
        yield report
    if not isinstance(self, OverlappedStrategy):
        _observer.after_sync(step, reports)


def _observed_apply(
    self: OverlappedSync, fragment: DiLoCoFragment, pending: InFlight, *arguments: Any
) -> Any:
    report = _apply(self, fragment, pending, *arguments)
    self._publish()
    _observer.after_overlapped_merge(fragment, report)
    if pending.captured < report.step:  # The next outer step begins from here.
        _observer.record_offer(fragment.vector.fabric, report.step)
    return report


mixture.open_domain = _slow_open_domain
catch_up.DiLoCoCatchUp.start = _slow_start_catch_up  # type: ignore[method-assign]
DiLoCoStrategy.__init__ = _observed_init  # type: ignore[method-assign]
DiLoCoStrategy.outer_steps = _observed_outer_steps  # type: ignore[method-assign]
OverlappedSync._apply = _observed_apply  # type: ignore[method-assign]
nn.modules.module.register_module_forward_hook(_observer.after_module)
faulthandler.register(signal.SIGUSR1, file=2)
