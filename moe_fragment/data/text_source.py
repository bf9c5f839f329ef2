"""Load user datasets from local files, directories, saved datasets and the Hugging Face Hub.

A corpus may not fit in memory, so the first rank on a host copies local files into one cached Arrow file that all
ranks memory-map. The cache key covers file names, sizes and timestamps, so changed files are read again. Stale
entries are not removed; the cache can be deleted between runs.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pyarrow as pa
from datasets import (
    Dataset,
    DatasetDict,
    ReadInstruction,
    concatenate_datasets,
    load_dataset,
    load_dataset_builder,
    load_from_disk,
)
from datasets import config as datasets_config
from datasets.data_files import DataFilesDict, get_data_patterns
from tqdm import tqdm

from moe_fragment.data.corpus import TEXT, stable_hash
from moe_fragment.data.formats import arrow_kinds, missing_text_message, read_columns, read_rows, read_texts
from moe_fragment.data.plain_text import NotText, text_files
from moe_fragment.data.rows import COLUMNS, column_name, is_supervised
from moe_fragment.data.shared_cache import get_or_create
from moe_fragment.schema import ConfigError

ROW = "located_row"
"""Name of the single column of a supervised dataset read from files. It holds JSON `[location, row]`."""
_CACHE_VERSION = 1  # Increment when the same file would be read differently.
_DETECTION_FILES = 100
_BATCH_BYTES = 8_000_000
_END = b"\xff\xff\xff\xff\0\0\0\0"
"""The last bytes of an Arrow stream."""
_NATIVE_FORMATS = ("json", "csv", "text", "parquet", "arrow")  # Read by `formats`, not by `datasets`.


def file_documents(
    pattern: str, text_column: str, where: str, cache: Path, *, row_format: str = "text", field: str = "files"
) -> Dataset:
    """Load local files as a dataset, in order of file name.

    `pattern` is a file, a directory or a glob, which may contain `**`. Plain text is returned in the `TEXT` column.
    Fine-tuning examples, such as chats, have no such column.

    Raises a `ConfigError` if nothing matches or a file is unreadable. The error names the recipe field
    `{where}.{field}`.
    """
    where = f"{where}.{field}"
    path = Path(pattern).expanduser()
    try:
        if _is_saved(path):
            saved = load_from_disk(str(path))
            if isinstance(saved, DatasetDict):
                raise ConfigError(
                    f"{where}: {pattern} has the splits {', '.join(saved)}: to choose one, set 'source: hub', set "
                    "'path' to this directory and 'split' to the split's name"
                )
            return _select_columns(saved, text_column, f"{where}: {pattern}", row_format)
    except OSError as error:
        raise ConfigError(f"{where}: {pattern!r} cannot be read ({error.strerror or error})") from None
    return _cached_dataset(_matching_files(pattern, where), text_column, where, cache, row_format)


def has_supervised_rows(pattern: str, text_column: str, row_format: str, where: str) -> bool:
    """Return whether the files matching `pattern` hold fine-tuning examples rather than plain text.

    The answer agrees with `file_documents`, but does not require reading all the files.
    """
    files, path = _matching_files(pattern, where), Path(pattern).expanduser()
    if _is_saved(path):
        files = [file for file in files if file.suffix == ".arrow"]
    return _are_supervised(files, text_column, row_format, where)


def _are_supervised(paths: Sequence[Path], column: str, row_format: str, where: str) -> bool:
    """Return whether the files hold fine-tuning examples rather than plain text.

    If `row_format` is `auto`, the answer comes from the column names of the first file that has columns.
    """
    for path in paths[:_DETECTION_FILES] if row_format == "auto" else ():
        name = str(path)
        try:
            for file in text_files(path):
                name = file.name
                if (columns := read_columns(file, column)) is not None:
                    return is_supervised(columns, column, row_format, where)
        except NotText as error:
            raise ConfigError(f"{where}: {name} {error}") from None
    return is_supervised((), column, row_format, where)


def _matching_files(pattern: str, where: str) -> list[Path]:
    path = Path(pattern).expanduser()
    try:
        matches = [path] if path.exists() else sorted(map(Path, glob.glob(str(path), recursive=True)))
        files = [match for match in matches if match.is_file()] or [
            file for match in matches for file in _list_files(match)
        ]
    except OSError as error:
        raise ConfigError(f"{where}: {pattern!r} cannot be read ({error.strerror or error})") from None
    if not files:
        raise ConfigError(f"{where}: no file {'in' if matches else 'matches'} {pattern!r}")
    return files


def hub_documents(
    path: str,
    name: str | None,
    split: str,
    text_column: str,
    where: str,
    cache: Path,
    *,
    row_format: str = "text",
    data_files: str | Sequence[str] | None = None,
    revision: str | None = None,
) -> Dataset:
    """Load one split of a Hugging Face dataset.

    `path`, `name`, `split`, `data_files` and `revision` are as in `datasets.load_dataset`. `path` may also be a
    `save_to_disk` directory or a directory of data files. Plain text is returned in the `TEXT` column. Fine-tuning
    examples, such as chats, have no such column.

    `where` is the recipe field to name in a `ConfigError`.
    """
    folder = Path(path).expanduser()
    with loading_options(path, split, where, cache, data_files, revision) as options:
        if _is_saved(folder):
            if name is not None:
                raise ConfigError(
                    f"{where}.name: {path!r} was written by save_to_disk, so it has no named configurations; remove "
                    "`name`"
                )
            saved = load_from_disk(str(folder))
            parts = saved if isinstance(saved, DatasetDict) else {_split_names(split)[0]: saved}
            selected = _select_split(list(parts), parts.__getitem__, split, where)
            return _select_columns(selected, text_column, f"{where}.text_column: {path!r}", row_format)
        if folder.is_dir() and (files := _split_files(folder.absolute(), name, options)):

            def read(part: str) -> Dataset:
                return _cached_dataset(files[part], text_column, f"{where}.path", cache, row_format)

            return _select_split(list(files), read, split, where)
        dataset = load_dataset(str(folder) if folder.is_dir() else path, name, split=split, **options)
    return _select_columns(dataset, text_column, f"{where}.text_column: {path!r}", row_format)


@contextmanager
def loading_options(
    path: str,
    split: str,
    where: str,
    cache: Path,
    data_files: str | Sequence[str] | None,
    revision: str | None,
) -> Iterator[dict[str, Any]]:
    """Validate a dataset's location, and yield the keyword arguments with which `datasets` loads it.

    Any error in the `with` block becomes a `ConfigError` that names the recipe field `where`.
    """
    folder, hf_cache = Path(path).expanduser(), Path(datasets_config.HF_DATASETS_CACHE)
    # Prepared datasets go to our cache if that of `datasets` is read-only. Downloads are cached separately.
    options: dict[str, Any] = {} if _can_write(hf_cache) else {"cache_dir": str(cache / "datasets")}
    hint = f"; {hf_cache} cannot be written, so set HF_HOME to another directory" if options else ""
    try:
        if folder.is_file():
            raise ConfigError(f"{where}.path: {path!r} is a file: use 'source: files' and 'files: {path}'")
        if path.startswith(("/", ".", "~")) and not folder.exists():
            raise ConfigError(f"{where}.path: there is no folder {path!r}")
        if revision is not None:
            if folder.is_dir() or path in _NATIVE_FORMATS:
                raise ConfigError(f"{where}.revision: {path!r} is not a hub repository; remove `revision`")
            options["revision"] = revision
        if data_files is not None:
            if _is_saved(folder):
                raise ConfigError(
                    f"{where}.data_files: {path!r} was written by save_to_disk and is loaded whole; remove `data_files`"
                )
            patterns = [data_files] if isinstance(data_files, str) else data_files
            part = "train" if split == "all" else _split_names(split)[0]
            options["data_files"] = {part: [*map(os.path.expanduser, patterns)]}
        yield options
    except ConfigError:
        raise
    except Exception as error:  # hub, network, builder and split errors have no common base
        raise ConfigError(
            f"{where}: dataset {path!r} cannot be loaded ({error_reason(error)}){hint}"
        ) from error


def error_reason(error: Exception) -> str:
    """Return a one-line description of an error of the `datasets` library."""
    cause = error.__cause__ or error  # `datasets` wraps the real error in a generic one.
    return without_credentials((str(cause).strip() or type(cause).__name__).splitlines()[0])


def without_credentials(text: str) -> str:
    """Remove the user, password and signed query from every URL in `text`."""
    text = re.sub(r"(?<=://)[^/\s]*@", "", text)
    return re.sub(r"(://[^\s?]*)\?[\w.-]+=[^\s'\"]*", r"\1", text)


def _split_files(folder: Path, name: str | None, options: dict[str, Any]) -> dict[str, list[Path]]:
    """Map each split of a dataset directory, such as `train`, to its files.

    The splits are inferred from the file names or from the dataset's README.md. The result is empty if the files have a
    format that only the `datasets` library can read.
    """
    if name is None and not (folder / "README.md").exists():
        patterns = options.get("data_files") or get_data_patterns(str(folder))
        splits = DataFilesDict.from_patterns(patterns, base_path=str(folder))
    else:
        builder = load_dataset_builder(str(folder), name, **options)
        is_native = type(builder).__module__.rpartition(".")[2] in _NATIVE_FORMATS
        splits = builder.config.data_files if is_native else {}
    return {str(split): list(map(Path, files)) for split, files in splits.items()}


def _select_columns(dataset: Dataset, column: str, where: str, row_format: str) -> Dataset:
    if is_supervised(dataset.column_names, column, row_format, where):
        return dataset.select_columns([name for name in dataset.column_names if column_name(name) in COLUMNS])
    kinds = arrow_kinds(dataset.features.arrow_schema)
    if kinds.get(column) != "text":
        raise ConfigError(f"{where} has {missing_text_message(column, kinds)}")
    dataset = dataset.select_columns([column])
    return dataset if column == TEXT else dataset.rename_column(column, TEXT)


def _select_split(names: Sequence[str], read: Callable[[str], Dataset], split: str, where: str) -> Dataset:
    """Evaluate a `load_dataset` split expression such as `train[:10%]+test`, loading each split with `read`."""
    split = "+".join(names) if split == "all" else split
    wanted = _split_names(split)
    for name in wanted:
        if name not in names:
            raise ConfigError(f"{where}.split: the dataset has no split {name!r}, only {', '.join(names)}")
    parts = {name: read(name) for name in wanted}
    chosen = ReadInstruction.from_spec(split).to_absolute({name: len(part) for name, part in parts.items()})
    return concatenate_datasets([parts[span.splitname].select(range(span.from_, span.to)) for span in chosen])


def _split_names(split: str) -> list[str]:
    return [part.partition("[")[0].strip() for part in split.split("+")]


def _cached_dataset(paths: Sequence[Path], column: str, where: str, cache: Path, row_format: str) -> Dataset:
    """Load data files as a memory-mapped dataset.

    The first call converts the files into one Arrow file in `cache`. Later calls reuse it while the data files are
    unchanged.
    """
    try:
        stats = [(str(path.absolute()), path.stat()) for path in paths]
    except OSError as error:
        raise ConfigError(f"{where}: {error.filename} cannot be read ({error.strerror})") from None
    # The ctime cannot be set, so it reveals a replaced file even if the mtime was preserved.
    states = [(name, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for name, stat in stats]
    copy = cache / f"text-{stable_hash(_CACHE_VERSION, column, row_format, states)}.arrow"

    def make(partial: Path) -> None:
        supervised = _are_supervised(paths, column, row_format, where)
        schema = pa.schema({ROW if supervised else TEXT: pa.large_string()})
        with pa.OSFile(str(partial), "wb") as file, pa.ipc.new_stream(file, schema) as writer:
            for batch in _batches(paths, None if supervised else column, where):
                writer.write_batch(pa.record_batch([batch], schema=schema))

    def read(copy: Path) -> Dataset:
        with copy.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - len(_END)))
            if file.read() != _END:  # Arrow would silently read a truncated stream.
                raise ValueError("the dataset's cached Arrow file is truncated")
        try:
            return Dataset.from_file(str(copy))
        except OSError as error:
            if error.errno is not None:
                raise
            raise ValueError(str(error)) from None  # Arrow reports corrupt sizes as OSError.

    return get_or_create(copy, make, read)


def _batches(paths: Sequence[Path], column: str | None, where: str) -> Iterator[pa.Array]:
    """Read the files and yield their documents in batches.

    `column` names the text column. If it is None, whole fine-tuning examples are read instead. Small files share a
    batch to reduce overhead.
    """
    waiting: list[pa.Array] = []
    size = 0
    with tqdm(desc=f"Reading {where}", unit=" documents", delay=2, mininterval=1) as progress:
        for path in paths:
            name = str(path)
            try:
                for file in text_files(path):
                    name = file.name
                    for texts in read_rows(file) if column is None else read_texts(file, column):
                        waiting.append(texts)
                        progress.update(len(texts))
                        size += texts.nbytes
                        if size > _BATCH_BYTES:
                            yield pa.concat_arrays(waiting)
                            waiting, size = [], 0
            except NotText as error:
                raise ConfigError(f"{where}: {name} {error}") from None
    if waiting:
        yield pa.concat_arrays(waiting)


def _list_files(folder: Path) -> list[Path]:
    """List the non-hidden files below a directory recursively, following symbolic links."""
    below = map(Path, glob.glob(f"{glob.escape(str(folder))}/**", recursive=True))
    return sorted(path for path in below if path.is_file())


def _is_saved(folder: Path) -> bool:
    """Return whether a directory holds a `Dataset` or `DatasetDict` written by `save_to_disk`."""
    markers = {
        name for name in ("dataset_dict.json", "dataset_info.json", "state.json") if (folder / name).is_file()
    }
    return "dataset_dict.json" in markers or len(markers) == 2


def _can_write(folder: Path) -> bool:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError:
        return False
    return os.access(folder, os.W_OK | os.X_OK)
