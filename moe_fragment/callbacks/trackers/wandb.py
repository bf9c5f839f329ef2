"""A cluster's scalars as a run of Weights & Biases; all clusters of a fleet are one group there.

Who it writes as, and whether it writes online, is what W&B's own environment variables and settings say.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from moe_fragment.callbacks.trackers.tensorboard import sent_bytes, tag
from moe_fragment.callbacks.trackers.tracker import TrackerContext
from moe_fragment.observe.writer import WanBytes
from moe_fragment.schema import parse_yaml

_STEP = "step"


class WandbRun:
    """Begun, or gone on with, when it is made.

    Args:
        story: the run; another life of it in the same directory writes on.
    """

    def __init__(self, story: TrackerContext) -> None:
        import wandb

        config, directory = story.config, story.directory.absolute()
        self._run = wandb.init(
            project=config.train.trackers.wandb,
            id=hashlib.blake2b(str(directory).encode(), digest_size=8).hexdigest(),
            resume="allow",
            group=config.name,
            name=f"{config.name} {story.cluster}",
            config=parse_yaml(config.dump()),
            dir=str(directory),
            settings=wandb.Settings(silent=True, console="off"),
        )
        # A run that goes back to a checkpoint tells steps again, which W&B's own counter does not allow.
        self._run.define_metric(_STEP, hidden=True)
        self._run.define_metric("*", step_metric=_STEP)

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """See `Tracker`."""
        self._run.log(
            {_STEP: step, **{tag(name): value for name, value in scalars.items()}, **sent_bytes(wan_bytes)}
        )

    def evaluation(self, step: int, loss: float) -> None:
        """See `Tracker`."""
        self._run.log({_STEP: step, "eval/loss": loss})

    def close(self) -> None:
        """See `Tracker`."""
        self._run.finish()
