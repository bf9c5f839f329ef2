"""Keeps the state of streamed datasets in the `streams` folder of a cluster's run directory.

The folder holds the seek indexes, and a record of what each stream was read from. A resumed run reads the recorded hub
commit, and refuses changes that would repeat or skip text.

Clusters regularly exchange a few entries of all seek indexes through the coordinator, without waiting for each other.
A cluster that has lost its disk thus finds its position without tokenizing its data from the start.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter

from moe_fragment import Callback, ConfigError, Recipe, Step
from moe_fragment.data.mixture import ClusterData
from moe_fragment.data.sample_order import SampleOrder
from moe_fragment.data.streaming.index import SeekIndexes
from moe_fragment.run_directory import CheckpointError, checkpoint_path, read_manifest
from moe_fragment.schema import load_yaml

_FOLDER, _RECORDS = "streams", "settings.json"
_EXCHANGE_S = 30.0


class _Record(BaseModel):
    path: str
    revision: str | None
    commit: str | None
    settings: dict[str, Any]


_FORMAT = TypeAdapter(dict[str, _Record])


class StreamState(Callback):
    """Validates and records the streamed datasets, shares their positions with other clusters, and closes them."""

    def __init__(self, recipe: Recipe, data: ClusterData) -> None:
        self._recipe, self._streams, self._saved = recipe, data.streams, _saved_folder(recipe, data.cluster)
        self._split, self._exchanged_s = data.split, 0.0
        self._indexes: SeekIndexes | None = None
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
        if not resumed_step:
            return
        self._check_unchanged(resumed_step)
        if self._keeps_indexes and not self._recipe.train.replay:
            self._indexes = self._indexes or SeekIndexes(self._saved)
            # The start vote follows on the same connection, so other clusters have these entries in `post_start`.
            with suppress(CheckpointError):
                manifest, _ = read_manifest(checkpoint_path(self.fleet.directory, resumed_step))
                self._publish(self._indexes, manifest.get("consumed_by", {}))

    @property
    def _keeps_indexes(self) -> bool:
        return (
            bool(self._recipe.data.streamed)
            and self.fleet.rank.is_first
            and not self._recipe.train.profile_only
        )

    def _check_unchanged(self, resumed_step: int) -> None:
        if enabled := _newly_streamed(self._recipe, self._saved.parent):
            raise ConfigError(
                f"data.domains.{enabled[0]}.streaming: this run reached step {resumed_step} without streaming the "
                "dataset, so a stream would repeat or skip text. Remove `streaming`, or choose another name for a "
                "new run"
            )
        for name, record in _read_records(self._saved).items():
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
        if not self._keeps_indexes:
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
        self._indexes = self._indexes or SeekIndexes(folder)
        for stream in self._streams.values():
            stream.indexes = self._indexes
        self._receive(self._indexes)

    def post_step(self, step: Step) -> None:
        if self._indexes and time.monotonic() >= self._exchanged_s + _EXCHANGE_S:
            progress, self._exchanged_s = self.fleet.progress, time.monotonic()
            self._receive(self._indexes)
            self._publish(self._indexes, progress.consumed_by | {self.fleet.rank.cluster: progress.consumed})

    def _receive(self, indexes: SeekIndexes) -> None:
        for cursors in self.fleet.fabric.published():
            indexes.merge(cursors)

    def _publish(self, indexes: SeekIndexes, positions: Mapping[str, int]) -> None:
        """Send index entries to the other clusters. `positions` has the number of samples that each has read."""
        cursors: dict[str, Any] = {}
        for cluster, weights in self._split.mixtures.items():
            order = SampleOrder(self._split, cluster, {}, 0, {}, 0)
            for name in filter(weights.get, self._recipe.data.streamed):
                cursors |= indexes.export(name, cluster, order.drawn_before(positions.get(cluster, 0), name))
        self.fleet.fabric.publish(cursors)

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


def _newly_streamed(recipe: Recipe, directory: Path) -> list[str]:
    """Return the datasets that `recipe` streams, but that the run saved in `directory` did not."""
    try:
        domains = load_yaml(directory / "recipe.yaml").get("data", {}).get("domains", {})
        before = {name: fields.get("streaming") for name, fields in domains.items()}
    except ConfigError, AttributeError:
        return []
    # A renamed stream is left to the comparison of the records, which the user can override.
    return [name for name in recipe.data.streamed if not before.get(name, any(before.values()))]


def _saved_folder(recipe: Recipe, cluster: str) -> Path:
    replay = recipe.train.replay
    return recipe.run_directory.with_name(replay.run if replay else recipe.name) / cluster / _FOLDER


def _read_records(folder: Path) -> dict[str, _Record]:
    try:
        return _FORMAT.validate_json((folder / _RECORDS).read_bytes())
    except OSError, ValueError:
        return {}
