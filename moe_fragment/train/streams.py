"""Keeps the state of streamed datasets in the `streams` folder of a cluster's run directory.

The folder holds the seek indexes, and a record of what each stream was read from. A resumed run reads the recorded hub
commit, and refuses changes that would repeat or skip text.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter

from moe_fragment import Callback, ConfigError, Recipe
from moe_fragment.data.mixture import ClusterData

_FOLDER, _RECORDS = "streams", "settings.json"


class _Record(BaseModel):
    path: str
    revision: str | None
    commit: str | None
    settings: dict[str, Any]


_FORMAT = TypeAdapter(dict[str, _Record])


class StreamState(Callback):
    """Validates and records the streamed datasets when training starts, and closes them when it ends."""

    def __init__(self, recipe: Recipe, data: ClusterData) -> None:
        self._recipe, self._streams, self._saved = recipe, data.streams, _saved_folder(recipe, data.cluster)
        self._records = {}
        for name, stream in data.streams.items():
            # The mixture converts a cluster's sample count to its position in each stream.
            mixtures = [[*map(list, row.items())] for row in data.split.mixtures.values() if row[name]]
            self._records[name] = _Record(
                path=recipe.data.paths(name, data.cluster)["path"],
                revision=recipe.data.domains[name].revision,
                commit=stream.files.commit,
                settings=stream.settings | {"the mixture of datasets": mixtures},
            )

    def check_start(self, resumed_step: int | None) -> None:
        saved = _read_records(self._saved) if resumed_step else {}
        for name, record in saved.items():
            changed = ["the dataset's name, weight or `streaming` field"]
            if name in self._records:
                settings = self._records[name].settings
                changed = [key for key, value in settings.items() if record.settings.get(key) != value]
            if changed:
                raise ConfigError(
                    f"data.domains.{name}: {changed[0]} changed, so resuming this stream after step {resumed_step} "
                    "would repeat or skip text. Undo the change, or choose another name for a new run. To resume "
                    f"anyway, delete {_FOLDER}/{_RECORDS} from each cluster's run directory"
                )

    def post_start(self, resumed_step: int | None) -> None:
        if not self._streams or not self.fleet.rank.is_first or self._recipe.train.only_measure:
            return
        folder = self.fleet.directory / _FOLDER
        try:
            if self._recipe.train.replay and self._saved.exists():
                shutil.copytree(self._saved, folder, dirs_exist_ok=True)
            folder.mkdir(parents=True, exist_ok=True)
            partial = folder / f".{_RECORDS}.partial"
            partial.write_bytes(_FORMAT.dump_json(self._records, indent=1))
            partial.replace(folder / _RECORDS)
        except OSError as error:
            raise ConfigError(f"{folder}: cannot be written ({error.strerror or error})") from None
        for stream in self._streams.values():
            stream.index_directory = folder

    def close(self) -> None:
        for stream in self._streams.values():
            stream.close()


def recorded_commits(recipe: Recipe, cluster: str) -> dict[str, str | None]:
    """Return, by dataset name, the Hugging Face Hub commit that `cluster` streamed earlier in this run."""
    return {
        name: record.commit
        for name, record in _read_records(_saved_folder(recipe, cluster)).items()
        if cluster in recipe.data_readers().get(name, ())
        and recipe.data.paths(name, cluster).get("path") == record.path
        and recipe.data.domains[name].revision == record.revision
    }


def _saved_folder(recipe: Recipe, cluster: str) -> Path:
    replay = recipe.train.replay
    return recipe.run_directory.with_name(replay.of if replay else recipe.name) / cluster / _FOLDER


def _read_records(folder: Path) -> dict[str, _Record]:
    try:
        return _FORMAT.validate_json((folder / _RECORDS).read_bytes())
    except (OSError, ValueError):
        return {}
