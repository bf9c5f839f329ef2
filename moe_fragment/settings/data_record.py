"""The file `data.json`, in which a cluster describes its datasets to the launcher, to restarts and to exports."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from pydantic import BaseModel, NonNegativeInt

from moe_fragment.schema.files import replace_text
from moe_fragment.settings.data import DomainRecord

DATA_RECORD = "data.json"


class DatasetSummary(BaseModel):
    """What a model card says about a dataset. `held_out` and its `evaluated` part count examples, or else sequences."""

    hub_id: str | None = None
    examples: NonNegativeInt | None = None
    sequences: NonNegativeInt | None = None
    held_out: NonNegativeInt | None = None
    evaluated: NonNegativeInt | None = None


class DataRecord(BaseModel):
    """The contents of `data.json` in a cluster's run directory.

    The file describes the datasets of all clusters and records the total number of training steps. It is rewritten
    whenever training starts.
    """

    domains: dict[str, DomainRecord] = {}
    steps: int = 0
    settings: list[Any] = []
    """The recipe settings from which `steps` was computed, as returned by `step_settings`."""
    file_bytes: dict[str, int] = {}
    """The size of this cluster's training files, by domain."""
    datasets: dict[str, DatasetSummary] = {}
    """The datasets that this cluster reads."""

    @staticmethod
    def read(directory: Path) -> DataRecord:
        """Read `data.json` from a cluster's run directory.

        Return an empty record if the file is missing or corrupt. The file is rewritten whenever training starts.
        """
        try:
            return DataRecord.model_validate_json((directory / DATA_RECORD).read_bytes())
        except OSError, ValueError:
            return DataRecord()

    def write(self, directory: Path) -> None:
        """Atomically replace `data.json` in a cluster's run directory."""
        replace_text(directory / DATA_RECORD, self.model_dump_json(indent=1))
