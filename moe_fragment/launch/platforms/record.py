"""Remember the submitted jobs of a run, so that they are found after the topology has changed."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from filelock import FileLock, Timeout
from pydantic import BaseModel, Field, ValidationError

from moe_fragment.launch.platforms.lookup import RecordedClient
from moe_fragment.remote_storage.saved_secret import config_directory
from moe_fragment.schema import ConfigError


class SubmissionRecord(BaseModel):
    """This user's latest submission under one run name. Job names derive from it, so only one can be active."""

    recipe: Path
    """The absolute path of the recipe."""
    address: str
    """Where the run is stored."""
    settings: str
    """A hash of the settings that all clusters must share."""
    versions: dict[str, str] = {}
    """The compared package versions that the jobs install."""
    clients: list[Annotated[RecordedClient, Field(discriminator="platform")]]

    @staticmethod
    def path(run: str) -> Path:
        """Return the file that holds the record of the run."""
        return config_directory() / "jobs" / f"{run}.json"

    @staticmethod
    def read(run: str) -> SubmissionRecord | None:
        """Return the record of the run, or None if it has not been submitted from here."""
        path = SubmissionRecord.path(run)
        try:
            return SubmissionRecord.model_validate_json(path.read_bytes())
        except FileNotFoundError:
            return None
        except ValidationError:
            raise ConfigError(
                f"{path} is damaged; delete it, and jobs are found from the topology alone"
            ) from None

    def write(self, run: str) -> None:
        """Replace the record of the run."""
        partial = self.path(run).with_suffix(".partial")
        omitted = set() if self.versions else {"versions"}  # Earlier releases do not know the field.
        partial.write_text(self.model_dump_json(indent=2, exclude=omitted), encoding="utf-8")
        partial.replace(self.path(run))


@contextlib.contextmanager
def lock_run(run: str) -> Iterator[None]:
    """Keep two commands from both finding that a job is absent, and both submitting it."""
    path = SubmissionRecord.path(run).with_suffix(".lock")
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        lock = FileLock(path).acquire(timeout=0)
    except Timeout:
        raise ConfigError(f"another command is submitting or cancelling run {run}; wait for it") from None
    with lock:
        yield
