"""Implements `FleetManager.inference`, runs `generate` in such a block, and checks the passes outside of one."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel

from moe_fragment.backends.deepspeed.parameters import is_zero3
from moe_fragment.fabric import Fabric
from moe_fragment.models.attention.sdpa_backends import avoid_cudnn_attention
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.fsdp_support import is_fully_sharded
from moe_fragment.models.peft_support import unwrap_peft
from moe_fragment.models.save_guard import is_sharded
from moe_fragment.observe.step_time import Phase
from moe_fragment.runtime.between_steps import BetweenSteps, ModelUnavailableError
from moe_fragment.runtime.inference.lockstep import Lockstep
from moe_fragment.runtime.inference.peers import Peers, PeersBetweenSteps, PeersInStep
from moe_fragment.schema import ConfigError


class Inference:
    """Controls the forward passes that a script runs on its model for samples and evaluation."""

    def __init__(self, fabric: Fabric, device: torch.device) -> None:
        self._fabric = fabric
        self._device = device
        self._model: Any = None
        self._outermost: Any = None
        self._between_steps: BetweenSteps | None = None
        self._lockstep: Lockstep | None = None

    @property
    def _fragmented(self) -> Fragmented:
        fragmented: Fragmented = self._model.fragmented
        return fragmented

    def attach(self, model: Any) -> None:
        """Take control of a fragmented model's `generate` method and forward passes."""
        self._outermost = model
        model = unwrap_peft(model)
        if model is self._model:
            return
        self._model = model
        if not self._fragmented.is_stage:
            self._entries()[0].register_forward_hook(self._check_exchanges)
        if (original := getattr(model, "generate", None)) is None:
            return

        @functools.wraps(original)
        def generate(*args: Any, **kwargs: Any) -> Any:
            with self.block():
                # transformers' own synchronization would wait for ranks that have no prompt.
                return original(*args, **{**kwargs, "synced_gpus": False})

        model.generate = generate

    def start(self, model: Any, outermost: nn.Module, between_steps: BetweenSteps) -> None:
        """Allow inference across clusters. `outermost` is `model` with the wrappers through which it is trained."""
        self.attach(model)
        self._outermost = outermost
        self._between_steps = between_steps

    def stop(self) -> None:
        """Refuse further inference across clusters, because this rank leaves the fleet."""
        self._between_steps = None

    @contextmanager
    def block(self) -> Iterator[None]:
        """See `FleetManager.inference`."""
        if self._lockstep is not None:
            yield
            self._lockstep.serve(nested=True)
            return
        self._check_supported()
        with (
            self._fabric.clock.phases.phase(Phase.INFERENCE),
            self._saving_on_failure(),
            torch.no_grad(),
            avoid_cudnn_attention(),
            ExitStack() as cleanup,
        ):
            peers = self._find_peers()
            self._enter_eval_mode(cleanup, local=peers is None)
            if peers is None and not self._spans_ranks():
                yield
                return
            lockstep = self._start_lockstep(cleanup, peers or Peers())
            self._lockstep = lockstep
            try:
                yield
                lockstep.serve(nested=False)
            finally:
                self._lockstep = None

    def _check_supported(self) -> None:
        if self._model is None:
            raise RuntimeError("the manager has no model yet; call FleetManager.prepare() first")
        if self._fragmented.is_stage:
            raise ConfigError(
                "generate() and fleet.inference() need every layer on every rank, but this model is split into "
                "pipeline stages; compute losses with LossEvaluator, or generate from the model that "
                "fleet.save_model() writes"
            )
        is_partitioned = any(is_zero3(parameter) for parameter in self._model.parameters())
        if is_partitioned and not is_zero3(self._model):
            raise ConfigError(
                "a model under ZeRO-3 cannot run without its engine; call fleet.prepare() first"
            )

    def _saving_on_failure(self) -> AbstractContextManager[None]:
        if self._between_steps is None or self._fabric.in_commit_scope:
            return nullcontext()
        return self._between_steps.saving_on_failure()

    def _find_peers(self) -> Peers | None:
        """Return the clusters to which tokens are dispatched, or None with local routing."""
        fragmented = self._fragmented
        if fragmented.placement.is_fully_replicated:
            return None
        if self._fabric.in_commit_scope:
            return None if fragmented.routes_locally else PeersInStep(self._fabric)
        if self._between_steps is None:
            raise ConfigError(
                "other clusters hold some of this model's experts; call generate() and fleet.inference() after "
                "fleet.prepare() and before fleet.close()"
            )
        if obstacle := self._between_steps.obstacle:
            if fragmented.replicates_all:
                return None
            raise ModelUnavailableError(f"inference needs the experts of all clusters, but {obstacle}")
        self._between_steps.wait_for_peers()
        return PeersBetweenSteps(self._fabric, fragmented, self._between_steps)

    def _spans_ranks(self) -> bool:
        """Return whether a forward pass with local routing is collective over this cluster."""
        fragmented = self._fragmented
        return (
            fragmented.parallel is not None
            or fragmented.tensor_parallel is not None
            or not fragmented.placement.is_fully_replicated  # frozen replicas are divided among the ranks
            or is_fully_sharded(self._outermost)
            or any(map(is_sharded, self._model.parameters()))
        )

    def _enter_eval_mode(self, cleanup: ExitStack, *, local: bool) -> None:
        fragmented = self._fragmented
        for module in self._outermost.modules():
            cleanup.callback(setattr, module, "training", module.training)
            module.training = False
        cleanup.callback(fragmented.count, fragmented.counts)
        fragmented.count(False)
        cleanup.callback(fragmented.route_locally, fragmented.routes_locally)
        fragmented.route_locally(local)

    def _start_lockstep(self, cleanup: ExitStack, peers: Peers) -> Lockstep:
        group = self._fragmented.tensor_parallel
        if group is not None:  # its ranks must sample the same tokens
            from moe_fragment.backends.deepspeed.tensor_parallel.layers import shared_randomness

            cleanup.enter_context(shared_randomness(group, self._device))
        for dispatcher in self._fragmented.dispatchers():
            cleanup.callback(setattr, dispatcher, "supervisor", None)
            dispatcher.supervisor = peers.run_layer
        lockstep = Lockstep(self._entries(), self._fabric, peers, self._device, group)
        lockstep.install(cleanup)
        return lockstep

    def _entries(self) -> list[nn.Module]:
        """Return the decoder and each module around it. peft and TRL bypass the hooks of the outer ones."""
        experts = self._fragmented.layers[0].module
        name = next(name for name, module in self._outermost.named_modules() if module is experts)
        entries: list[nn.Module] = []
        while name:
            name = name.rpartition(".")[0]
            module = self._outermost.get_submodule(name)
            if entries or isinstance(module, PreTrainedModel):
                entries.append(module)
        return entries

    def _check_exchanges(self, *_: Any) -> None:
        """Raise if an exchange failed in a pass whose result no commit vote will discard."""
        fabric = self._fabric
        if self._lockstep is not None or fabric.in_commit_scope or self._fragmented.routes_locally:
            return
        if self._fragmented.placement.is_fully_replicated:  # the result needs no other cluster
            return
        if reason := fabric.failure_reason():
            fabric.request_rendezvous()
            with self._saving_on_failure():
                raise ModelUnavailableError(
                    f"a forward pass outside a training step lacks the outputs of remote experts: {reason}. Run it "
                    "after fleet.prepare(), inside `with fleet.inference():` on all ranks"
                )
