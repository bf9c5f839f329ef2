"""List the files of a bucket, with their sizes, without a request per file.

`datasets` would ask for each file's metadata after listing it. A listing returns about a thousand files per request.
It would also take a URL whose server fails for a missing file, and silently skip it if the URL has a query.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from datasets.data_files import DataFilesList, resolve_pattern
from fsspec.core import url_to_fs

from moe_fragment.coordination.object_store.drivers import missing_driver_message
from moe_fragment.data.retries import is_remote

LISTING_THREADS = 16  # The size of a remote file that no glob has listed takes one round trip.
_HTTP = ("http://", "https://")


def list_bucket(data_files: Mapping[str, Sequence[str]]) -> tuple[dict[str, Any], dict[str, int]]:
    """Resolve the patterns of each split that has files in a bucket or on an HTTP server.

    Return the `data_files` to pass to `datasets`, and the sizes of the listed files in bytes, by URL.
    """
    resolved: dict[str, Any] = dict(data_files)
    sizes_bytes = {}
    for split, patterns in data_files.items():
        if not any(map(is_remote, patterns)):
            continue
        urls: list[str] = []
        with ThreadPoolExecutor(LISTING_THREADS) as pool:
            for matches in pool.map(_list_pattern, patterns):
                urls += matches
                sizes_bytes.update({url: size for url, size in matches.items() if size is not None})
        if urls:
            # The second argument only names the cache of a download, which a stream does not have.
            resolved[split] = DataFilesList(urls, [()] * len(urls))
    return resolved, sizes_bytes


def _list_pattern(pattern: str) -> Mapping[str, int | None]:
    """Return the URLs of the files that match `pattern`, each with its size in bytes if the listing has it."""
    if not is_remote(pattern) or "::" in pattern:
        return dict.fromkeys(_resolve(pattern))
    if pattern.startswith(_HTTP):
        is_glob = glob.has_magic(pattern.partition("?")[0])
        return dict.fromkeys(_resolve(pattern) if is_glob else [pattern])
    try:
        files, path = url_to_fs(pattern)
    except ImportError as error:
        raise ImportError(missing_driver_message(pattern, error)) from None
    if not glob.has_magic(pattern):
        info = files.info(path)
        if info["type"] == "directory":
            raise IsADirectoryError(f"{pattern} is a folder; add a glob such as `/*`")
        return {pattern: None if info.get("islink") else info.get("size")}
    protocol = pattern.partition("://")[0]
    sizes_bytes = {
        f"{protocol}://{name}": info.get("size")
        for name, info in files.glob(path, detail=True).items()
        if not info.get("islink")
    }
    return {url: sizes_bytes.get(url) for url in _resolve(pattern)}


def _resolve(pattern: str) -> list[str]:
    try:
        return list(resolve_pattern(pattern, base_path=os.getcwd()))
    except FileNotFoundError:
        if glob.has_magic(pattern):
            return []  # `datasets` also ignores a glob without matches.
        raise
