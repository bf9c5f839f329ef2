"""`early_stop.json` in a cluster's run directory: tells launchers and `status` that the run ends before its length."""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel

from moe_fragment.schema.files import replace_text

EARLY_STOP_FILE = "early_stop.json"


class EarlyStop(BaseModel):
    """The fleet's decision to end the run at `step`, after `misses` evaluations without improvement."""

    step: int
    misses: int
    message: str

    @staticmethod
    def read(directory: Path) -> EarlyStop | None:
        """Return the decision that a cluster has recorded, if any."""
        try:
            return EarlyStop.model_validate_json((directory / EARLY_STOP_FILE).read_bytes())
        except OSError, ValueError:
            return None

    @staticmethod
    def of_run(run: Path) -> EarlyStop | None:
        """Return the latest decision in a run directory, which has one subdirectory per cluster."""
        return EarlyStop.read(max(run.glob("*/"), key=early_stop_written_at_ns, default=run))

    @staticmethod
    def clear(directory: Path) -> None:
        """Record that there is no decision. Unlike a deletion, this reaches copies and outdates other records."""
        replace_text(directory / EARLY_STOP_FILE, "{}")

    def write(self, directory: Path) -> None:
        """Replace the record atomically. Raise `ConfigError` if that fails."""
        replace_text(directory / EARLY_STOP_FILE, self.model_dump_json(indent=1))

    def applies_with(self, patience: int | None) -> bool:
        """Return whether a start with this `train.early_stopping_patience` would still end the run at `step`."""
        return patience is not None and self.misses >= patience


def early_stop_written_at_ns(directory: Path) -> int:
    """Return when a cluster has last recorded or cleared a decision, or 0."""
    try:
        return (directory / EARLY_STOP_FILE).stat().st_mtime_ns
    except OSError:
        return 0
