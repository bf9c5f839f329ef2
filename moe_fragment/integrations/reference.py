"""The reference model of TRL's DPO, KTO and GRPO trainers, without a second copy of the model."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import nn


class SharedReference(nn.Module):
    """Runs a model from `FleetManager.build` as it was before training, and has no parameters of its own.

    A rank's experts also compute other ranks' tokens, so all ranks of the fleet must call the reference together.

    Attributes:
        activated: returns the context that undoes training. The trainer sets it once `FleetManager.prepare` has run.
    """

    def __init__(self, policy: Any) -> None:
        super().__init__()
        self.config = policy.config
        self.activated: Callable[[], AbstractContextManager[Any]] = torch.no_grad
        self._policy = lambda: policy  # as a submodule, TRL would wrap and move the policy a second time

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run one pass. TRL replaces `forward` with its fused LM head, which the policy already has."""
        policy = self._policy()
        was_counting = policy.fragmented.counts
        policy.fragmented.count(False)
        try:
            with self.activated():
                return policy(*args, **kwargs)
        finally:
            policy.fragmented.count(was_counting)
