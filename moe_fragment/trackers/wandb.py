"""Logs training metrics to Weights & Biases (W&B).

Each cluster has its own W&B run, and all runs of a fleet share one W&B group. The account and the online or offline
mode come from the user's W&B settings.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import secrets
from collections.abc import Mapping
from pathlib import Path

from moe_fragment.observe.writer import WanBytes
from moe_fragment.schema import parse_yaml
from moe_fragment.trackers.tensorboard import sent_bytes, tag
from moe_fragment.trackers.tracker import TrackerContext

_STEP = "step"
_ID_FILE = "wandb_id"
_FINISH_TIMEOUT_S = 20.0
"""The default limit on the final upload. It is shorter than the default grace period of a preempted cluster."""


class WandbTracker:
    """Starts a W&B run, or resumes the one that belongs to the cluster's run directory."""

    def __init__(self, context: TrackerContext) -> None:
        import wandb

        config, directory = context.config, context.directory.absolute()
        self._timeout_s = wandb.setup().settings.finish_timeout or _FINISH_TIMEOUT_S
        self._run = wandb.init(
            project=config.train.trackers.wandb,
            id=_run_id(directory, resumes=context.resumed is not None),
            resume="allow",
            group=config.name,
            name=f"{config.name} {context.cluster}",
            config=parse_yaml(config.dump()),
            dir=str(directory),
            settings=wandb.Settings(
                silent=True, console="off", finish_timeout=self._timeout_s, finish_timeout_raises=True
            ),
        )
        # A resumed run logs some steps again, which W&B's own counter does not allow.
        self._run.define_metric(_STEP, hidden=True)
        self._run.define_metric("*", step_metric=_STEP)

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """Log a step's scalars and the bytes sent to other clusters, by type of traffic."""
        self._run.log(
            {_STEP: step, **{tag(name): value for name, value in scalars.items()}, **sent_bytes(wan_bytes)}
        )

    def evaluation(self, step: int, value: float, name: str = "loss") -> None:
        """Log a held-out loss or metric as `eval/NAME`."""
        self._run.log({_STEP: step, f"eval/{name}": value})

    def close(self) -> None:
        """Finish the W&B run. Raise TimeoutError if its metrics could not be uploaded in time."""
        files = Path(self._run.dir).parent
        try:
            self._run.finish()
        except TimeoutError:
            raise TimeoutError(
                f"the upload did not finish within {self._timeout_s:g} s (WANDB_FINISH_TIMEOUT); complete it with "
                f"`wandb sync {files}`"
            ) from None


def _run_id(directory: Path, *, resumes: bool) -> str:
    """Return the W&B run id for this cluster.

    If training resumes and `directory` holds a saved id, that id is reused. Otherwise, a new id is generated and saved
    in `directory`.
    """
    if resumes:
        with contextlib.suppress(FileNotFoundError):
            if re.fullmatch(rb"[0-9a-f]{16}", stored := (directory / _ID_FILE).read_bytes().strip()):
                return stored.decode()
        # Release 0.1 derived the id from the path.
        derived = hashlib.blake2b(str(directory).encode(), digest_size=8).hexdigest()
        if any(directory.glob(f"wandb/*run-*-{derived}")):
            return derived
    run_id = secrets.token_hex(8)
    directory.mkdir(parents=True, exist_ok=True)
    (directory / _ID_FILE).write_text(run_id, encoding="ascii")
    return run_id
