"""Keeps a run's folder in remote storage apart from the folders whose files are deleted as the run proceeds."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

from moe_fragment.schema import FieldError

OBJECT_STORE_FOLDER = "_messages"
"""Holds the clusters' messages if `fabric.object_store` and `train.remote_storage` are the same whole bucket."""


def message_path(object_store: str, remote_storage: str | None, run_name: str) -> str:
    """Return the folder in `object_store` through which the clusters of a run exchange messages."""
    store = object_store.rstrip("/")
    if _is_whole_bucket(store) and store == (remote_storage or "").rstrip("/"):
        return f"{store}/{OBJECT_STORE_FOLDER}/{run_name}"
    return f"{store}/{run_name}"


def check_no_overlap(run_path: str, others: Mapping[str, str | None]) -> None:
    """Raise `FieldError` if the run's folder in remote storage overlaps with one of `others`, which are by field."""
    own = f"{_normalize_address(run_path)}/"
    for field, address in others.items():
        other = None if address is None else f"{_normalize_address(address)}/"
        if other is not None and (own.startswith(other) or other.startswith(own)):
            storage = run_path.rpartition("/")[0]
            prefix = f"{storage}/saved" if _is_whole_bucket(storage) else f"{storage}-saved"
            raise FieldError(
                "train.remote_storage",
                f"the run's folder {run_path} overlaps with its folder in {field}, whose files are deleted as the "
                f"run proceeds; use another prefix, such as {prefix}",
            )


def _is_whole_bucket(address: str) -> bool:
    return re.fullmatch(r"\w+://[^/]+", address) is not None


def _normalize_address(address: str) -> str:
    path = address.removeprefix("file://")
    return path.replace("s3a://", "s3://") if "://" in path else os.path.abspath(os.path.expanduser(path))
