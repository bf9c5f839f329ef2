"""Parses the values of `init --data`."""

from __future__ import annotations

import glob
import math
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import HUB_PREFIX, path_exists

_WEIGHTED = re.compile(r"(.+):(\d[\d.]*(?:e-?\d+)?|\.\d+)")
_HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.@-]*(/.+)?")
_FILE_NAME = re.compile(r"[^/]*/[^/]*\.(jsonl?|csv|tsv|txt|md|parquet|arrow|bin|gz|zst|zip)", re.IGNORECASE)


class DataOption(NamedTuple):
    """One dataset of the command line."""

    name: str
    location: str
    """An absolute path or glob, or a URL."""
    weight: float | None
    given: str


def parse_data(values: str | Sequence[str]) -> list[DataOption]:
    """Parse `PATH[:WEIGHT]` values. A single dataset is called `train`, and several are named after their paths.

    Raises:
        ConfigError: a local path matches nothing, a dataset is given twice, or only some have weights.
    """
    options: list[DataOption] = []
    for value in [values] if isinstance(values, str) else values:
        path, weight = _split_weight(value)
        location = _locate(path)
        if any(option.location == location for option in options):
            raise ConfigError(
                f"--data: {path!r} is given twice; to read it more often, give it a higher weight"
            )
        options.append(
            DataOption(_free_name(location, [option.name for option in options]), location, weight, path)
        )
    if len({option.weight is None for option in options}) > 1:
        raise ConfigError(
            "--data: give a weight to every dataset, as in `--data web:9 --data code:1`, or to none"
        )
    return options if len(options) > 1 else [options[0]._replace(name="train", weight=None)]


def _split_weight(value: str) -> tuple[str, float | None]:
    if path_exists(value) or not (match := _WEIGHTED.fullmatch(value)):
        return value, None
    try:
        weight = float(match[2])
    except ValueError:
        weight = math.nan
    if not 0 < weight < math.inf:
        raise ConfigError(f"--data: expected a positive number as the weight of {match[1]!r}, got {match[2]}")
    return match[1], int(weight) if weight.is_integer() else weight


def _locate(given: str) -> str:
    if "://" in given and not given.startswith("file://"):
        return given.rstrip("/")
    path = os.path.expanduser(given.removeprefix("file://"))
    if os.path.exists(path):
        return os.path.abspath(path)
    if os.path.exists(f"{path}.bin"):  # Megatron names a dataset by the prefix of its files.
        return os.path.abspath(f"{path}.bin")
    if any(glob.iglob(path, recursive=True)):
        return os.path.join(glob.escape(os.getcwd()), path)
    is_local = os.path.exists(path.partition("/")[0]) or _FILE_NAME.fullmatch(path)
    if _HUB_NAME.fullmatch(path) and not is_local:
        return HUB_PREFIX + path.rstrip("/")
    raise ConfigError(f"--data: no file matches {given!r}; give a local file, directory or glob")


def _free_name(location: str, taken: Sequence[str]) -> str:
    parts = [part for part in location.partition("?")[0].split("/") if part and not glob.has_magic(part)]
    stem = re.sub(r"\W+", "_", parts[-1].partition("@")[0].partition(".")[0]).strip("_") or "data"
    stem = stem if stem[0].isalpha() else f"data_{stem}"
    return next(
        name for name in (stem, *(f"{stem}_{n}" for n in range(2, len(taken) + 2))) if name not in taken
    )
