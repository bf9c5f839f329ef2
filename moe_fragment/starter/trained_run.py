"""Finds the settings and the checkpoints of the run that a cool-down starts from, on the disks and in its bucket."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from moe_fragment.catalog.early_stop import EARLY_STOP_FILE
from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.run import list_run
from moe_fragment.coordination.secret import user_secret
from moe_fragment.remote_storage.address import remote_address
from moe_fragment.remote_storage.bucket import Bucket, OutageError, RemoteStorageError
from moe_fragment.remote_storage.listing import BucketLister
from moe_fragment.remote_storage.mirror import Mirror, NoRunError, open_run
from moe_fragment.remote_storage.saved_secret import saved_secret
from moe_fragment.run_directory import LAUNCHED_CONFIG
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.shipped import RECIPE_FILE

log = logging.getLogger(__name__)

_LOCATING_FIELDS = ("name", "out", "train.remote_storage")
_SETTINGS_FILES = (RECIPE_FILE, "data.json", "total_steps", EARLY_STOP_FILE)


class TrainedRun:
    """The run that `path` names: by its recipe, its run directory, or its address in a bucket.

    Of the `overrides`, only those that locate the run apply to it.

    Attributes:
        recipe: the settings that a branch starts from. They are those of the last launch, if this machine has them.

    Raises:
        ConfigError: the recipe is invalid, or the address holds no run.
    """

    def __init__(self, path: str | Path, overrides: Sequence[str] = ()) -> None:
        self._overrides = overrides
        locating = [each for each in overrides if each.partition("=")[0] in _LOCATING_FIELDS]
        self._file, self._location = _find_recipe(path)
        given = Recipe.load(self._file, [*as_overrides(self._location), *locating])
        if (launched := given.run_directory / LAUNCHED_CONFIG).is_file():
            self._file = launched
        self.recipe = Recipe.load(self._file, [*as_overrides(self._location), *locating])

    def load_branch(self, name: str, fields: Mapping[str, Any]) -> Recipe:
        """Return the recipe of the run `name`, which has the given dotted `fields` and then all overrides."""
        changes = as_overrides({**self._location, **fields})
        return Recipe.load(self._file, [*changes, *self._overrides, *as_overrides({"name": name})])

    @cached_property
    def trained(self) -> Recipe:
        """The settings of the run's last start, which only the bucket knows if that was on other machines."""
        if self._mirror is None or (stored := _stored_recipe(self._mirror)) is None:
            return self.recipe
        return Recipe.load(stored, as_overrides({"out": str(self._mirror.directory.parent)}))

    @cached_property
    def catalog(self) -> Catalog:
        """The run's checkpoints."""
        if self._mirror is None:
            return self._on_disks
        uploaded = BucketLister(self._mirror.bucket).catalog(self._mirror.indexes)
        listings = (*self._on_disks.listings, *uploaded.listings)
        return Catalog(listings, frozenset(listing.cluster for listing in listings))

    @cached_property
    def _on_disks(self) -> Catalog:
        recipe = self.recipe
        return list_run([recipe.run_directory / name for name in recipe.fleet().names], with_remote=True)

    @cached_property
    def _mirror(self) -> Mirror | None:
        if (address := self.recipe.remote_storage_path) is None:
            return None
        try:
            bucket = Bucket(address, secret=user_secret() or saved_secret(address))
            return _download_settings(bucket) if bucket.check_layout() else None
        except NoRunError:
            return None
        except (OutageError, RemoteStorageError) as error:
            if not self._on_disks.pieces:
                raise ConfigError(f"train.remote_storage: {error}") from None
            log.warning("%s; only the checkpoints on the disks are considered", error)
            return None


def as_overrides(fields: Mapping[str, Any]) -> list[str]:
    """Return the overrides that set the given dotted fields."""
    return [f"{field}={json.dumps(value, ensure_ascii=False)}" for field, value in fields.items()]


def _find_recipe(path: str | Path) -> tuple[Path, dict[str, str]]:
    """Return a recipe's file, and the fields with which it names the run at `path`."""
    if (address := remote_address(path)) is not None:
        bucket = open_run(address)
        if (stored := _stored_recipe(_download_settings(bucket))) is None:
            raise ConfigError(f"{bucket.address}: has no recipe; give the run's recipe instead")
        return stored, {"train.remote_storage": bucket.address.rpartition("/")[0]}
    directory = Path(path).expanduser()
    copies = [file for file in directory.glob(f"*/{RECIPE_FILE}") if file.with_name("schema.json").is_file()]
    if (directory / LAUNCHED_CONFIG).is_file():
        file = directory / LAUNCHED_CONFIG
    elif copies and not (directory / RECIPE_FILE).exists():
        file = max(copies, key=lambda copy: copy.stat().st_mtime)
    else:
        return Path(path), {}
    directory = directory.resolve()
    # A relative `out` stays as it is if possible, because it also applies on other hosts.
    if Recipe.load(file).run_directory.resolve() == directory:
        return file, {}
    return file, {"out": str(directory.parent), "name": directory.name}


def _download_settings(bucket: Bucket) -> Mirror:
    mirror = Mirror(bucket, lambda name: name in _SETTINGS_FILES)
    mirror.update()
    return mirror


def _stored_recipe(mirror: Mirror) -> Path | None:
    """Return the recipe of the cluster that has started last."""
    indexes = [index for index in mirror.indexes.values() if RECIPE_FILE in index.files]
    latest = max(indexes, key=lambda index: index.attempt, default=None)
    return None if latest is None else mirror.directory / latest.cluster / RECIPE_FILE
