"""Logs each cluster as a Weights & Biases run, grouped by fleet. W&B's own settings select the account and mode."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from moe_fragment.callbacks.trackers.tensorboard import sent_bytes, tag
from moe_fragment.callbacks.trackers.tracker import TrackerContext
from moe_fragment.observe.writer import WanBytes
from moe_fragment.schema import parse_yaml

_STEP = "step"


class WandbTracker:
    """Starts a W&B run, or resumes the one that belongs to the cluster's run directory."""

    def __init__(self, context: TrackerContext) -> None:
        import wandb

        config, directory = context.config, context.directory.absolute()
        self._run = wandb.init(
            project=config.train.trackers.wandb,
            id=hashlib.blake2b(str(directory).encode(), digest_size=8).hexdigest(),
            resume="allow",
            group=config.name,
            name=f"{config.name} {context.cluster}",
            config=parse_yaml(config.dump()),
            dir=str(directory),
            settings=wandb.Settings(silent=True, console="off"),
        )
        # A resumed run logs some steps again, which W&B's own counter does not allow.
        self._run.define_metric(_STEP, hidden=True)
        self._run.define_metric("*", step_metric=_STEP)

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """Log a step's scalars and the bytes sent to other clusters, by type of traffic."""
        self._run.log(
            {_STEP: step, **{tag(name): value for name, value in scalars.items()}, **sent_bytes(wan_bytes)}
        )

    def evaluation(self, step: int, loss: float) -> None:
        """Log a held-out loss as `eval/loss`."""
        self._run.log({_STEP: step, "eval/loss": loss})

    def close(self) -> None:
        """Finish the W&B run."""
        self._run.finish()
