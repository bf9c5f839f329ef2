"""Text that people bring: local files, folders, saved data sets and those on the hub.

Problem: a corpus is read by every rank of a machine, may not fit in memory, and changes between runs.
Method: the first rank that asks copies the text of local files into one Arrow file in the cache, which all of them
map into memory. Its name is a hash of the files' names, sizes and times, so that a changed file is read again.
What it does not do: delete copies that are no longer of use; the cache may be deleted between runs.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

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
from moe_fragment.data.formats import arrow_kinds, no_text, read_columns, read_rows, read_texts
from moe_fragment.data.plain_text import NotText, text_files
from moe_fragment.data.rows import COLUMNS, column_name, is_supervised
from moe_fragment.data.shared_cache import made_once
from moe_fragment.schema import ConfigError

ROW = "located_row"
"""The only column of supervised rows that were read from files; see `read_rows`."""
_READING = 1  # part of the names of copies: raise it when the same file is read as other text
_DETECTION_FILES = 100
_BATCH_BYTES = 8_000_000
_END = b"\xff\xff\xff\xff\0\0\0\0"
"""The last bytes of an Arrow stream."""
_OURS = ("json", "csv", "text", "parquet", "arrow")  # folders of these are read like `files`


def file_documents(
    pattern: str, text_column: str, where: str, cache: Path, *, row_format: str = "text", field: str = "files"
) -> Dataset:
    """Local files, as `read_texts` or `read_rows` reads them, in name order.

    Args:
        pattern: a file, a folder (everything below it), or a glob, `**` included.
        text_column: column or key of the text in tables.
        where: the recipe's field, for error messages.
        cache: a folder that can be written.
        row_format: see `DomainConfig.format`. Supervised rows are returned without a text column.
        field: the field below `where` that gives the pattern.

    Raises:
        ConfigError: nothing matches, or a file cannot be read.
    """
    where = f"{where}.{field}"
    path = Path(pattern).expanduser()
    try:
        if _is_saved(path):
            saved = load_from_disk(str(path))
            if isinstance(saved, DatasetDict):
                raise ConfigError(
                    f"{where}: {pattern} has the splits {', '.join(saved)}: choose one with 'source: hub', "
                    "'path' and 'split'"
                )
            return _select_columns(saved, text_column, f"{where}: {pattern}", row_format)
    except OSError as error:
        raise ConfigError(f"{where}: {pattern!r} cannot be read ({error.strerror or error})") from None
    return _copied(_matching_files(pattern, where), text_column, where, cache, row_format)


def has_supervised_rows(pattern: str, text_column: str, row_format: str, where: str) -> bool:
    """Return whether `file_documents` would find supervised rows, without reading all the files."""
    files, path = _matching_files(pattern, where), Path(pattern).expanduser()
    if _is_saved(path):
        files = [file for file in files if file.suffix == ".arrow"]
    return _are_supervised(files, text_column, row_format, where)


def _are_supervised(paths: Sequence[Path], column: str, row_format: str, where: str) -> bool:
    """Decide by the first table among the first files."""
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
            file for match in matches for file in _below(match)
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
) -> Dataset:
    """A data set on the hub, one that `save_to_disk` wrote, or a folder of files with splits, reduced to its text.

    Args:
        path: hub name or local folder.
        name: its configuration, if it has several.
        split: which split, slices included (`train[:1%]`).
        text_column: column that holds the text.
        where: the recipe's field, for error messages.
        cache: a folder that can be written.
        row_format: see `DomainConfig.format`. Supervised rows are returned without a text column.

    Raises:
        ConfigError: it cannot be loaded, or has no such split or text column.
    """
    folder = Path(path).expanduser()
    # Downloads have their own place; what is made of them goes to ours where theirs cannot be written.
    theirs = Path(datasets_config.HF_DATASETS_CACHE)
    options = {} if _can_write(theirs) else {"cache_dir": str(cache / "datasets")}
    try:
        if folder.is_file():
            raise ConfigError(f"{where}.path: {path!r} is a file: say 'source: files' and 'files: {path}'")
        if path.startswith(("/", ".", "~")) and not folder.exists():
            raise ConfigError(f"{where}.path: there is no folder {path!r}")
        if _is_saved(folder):
            if name is not None:
                raise ConfigError(f"{where}.name: {path!r} is one saved data set, without configurations")
            saved = load_from_disk(str(folder))
            parts = saved if isinstance(saved, DatasetDict) else {_split_names(split)[0]: saved}
            whole = _part(list(parts), parts.__getitem__, split, where)
            return _select_columns(whole, text_column, f"{where}.text_column: {path!r}", row_format)
        if folder.is_dir() and (files := _split_files(folder.absolute(), name, options)):

            def read(part: str) -> Dataset:
                return _copied(files[part], text_column, f"{where}.path", cache, row_format)

            return _part(list(files), read, split, where)
        dataset = load_dataset(str(folder) if folder.is_dir() else path, name, split=split, **options)
    except ConfigError:
        raise
    except Exception as error:  # hub, network, builder and split errors have no common base
        cause = error.__cause__ or error  # "an error occurred" has what occurred as its cause
        reason = (str(cause).strip() or type(cause).__name__).splitlines()[0]
        place = f"; {theirs} cannot be written, and HF_HOME names another folder" if options else ""
        raise ConfigError(f"{where}: dataset {path!r} cannot be loaded ({reason}){place}") from error
    return _select_columns(dataset, text_column, f"{where}.text_column: {path!r}", row_format)


def _split_files(folder: Path, name: str | None, options: dict[str, str]) -> dict[str, list[Path]]:
    """The files of each split, by their names or by what the folder's README says; none if they need other readers."""
    if name is None and not (folder / "README.md").exists():
        splits = DataFilesDict.from_patterns(get_data_patterns(str(folder)), base_path=str(folder))
    else:
        builder = load_dataset_builder(str(folder), name, **options)
        is_ours = type(builder).__module__.rpartition(".")[2] in _OURS
        splits = builder.config.data_files if is_ours else {}
    return {str(split): list(map(Path, files)) for split, files in splits.items()}


def _select_columns(dataset: Dataset, column: str, where: str, row_format: str) -> Dataset:
    if is_supervised(dataset.column_names, column, row_format, where):
        return dataset.select_columns([name for name in dataset.column_names if column_name(name) in COLUMNS])
    kinds = arrow_kinds(dataset.features.arrow_schema)
    if kinds.get(column) != "text":
        raise ConfigError(f"{where} has {no_text(column, kinds)}")
    dataset = dataset.select_columns([column])
    return dataset if column == TEXT else dataset.rename_column(column, TEXT)


def _part(names: Sequence[str], read: Callable[[str], Dataset], split: str, where: str) -> Dataset:
    """What `split` means in `load_dataset`, for splits that are read one by one: `train[:10%]+test`."""
    split = "+".join(names) if split == "all" else split
    wanted = _split_names(split)
    for name in wanted:
        if name not in names:
            raise ConfigError(f"{where}.split: there is no {name!r}, only {', '.join(names)}")
    parts = {name: read(name) for name in wanted}
    chosen = ReadInstruction.from_spec(split).to_absolute({name: len(part) for name, part in parts.items()})
    return concatenate_datasets([parts[one.splitname].select(range(one.from_, one.to)) for one in chosen])


def _split_names(split: str) -> list[str]:
    return [part.partition("[")[0].strip() for part in split.split("+")]


def _copied(paths: Sequence[Path], column: str, where: str, cache: Path, row_format: str) -> Dataset:
    """The text or the rows of these files, from the cache; the first who asks puts it there."""
    try:
        stats = [(str(path.absolute()), path.stat()) for path in paths]
    except OSError as error:
        raise ConfigError(f"{where}: {error.filename} cannot be read ({error.strerror})") from None
    # A file's change time cannot be set, so that a copy with an old date is noticed too.
    states = [(name, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for name, stat in stats]
    copy = cache / f"text-{stable_hash(_READING, column, row_format, states)}.arrow"

    def make(partial: Path) -> None:
        supervised = _are_supervised(paths, column, row_format, where)
        schema = pa.schema({ROW if supervised else TEXT: pa.large_string()})
        with pa.OSFile(str(partial), "wb") as file, pa.ipc.new_stream(file, schema) as writer:
            for batch in _batches(paths, None if supervised else column, where):
                writer.write_batch(pa.record_batch([batch], schema=schema))

    def read(copy: Path) -> Dataset:
        with copy.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - len(_END)))
            if file.read() != _END:  # of a stream without it, Arrow reads what there is
                raise ValueError("its end is missing")
        try:
            return Dataset.from_file(str(copy))
        except OSError as error:
            if error.errno is not None:
                raise
            raise ValueError(str(error)) from None  # Arrow's word for numbers that are too large

    return made_once(copy, make, read)


def _batches(paths: Sequence[Path], column: str | None, where: str) -> Iterator[pa.Array]:
    """Yield a text column, or without one the supervised rows. Small files share a batch, as each costs time later."""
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


def _below(folder: Path) -> list[Path]:
    """All files in a folder and in those below it or linked from it, without hidden ones."""
    below = map(Path, glob.glob(f"{glob.escape(str(folder))}/**", recursive=True))
    return sorted(path for path in below if path.is_file())


def _is_saved(folder: Path) -> bool:
    """Whether `save_to_disk` wrote it: a `DatasetDict` or a `Dataset`."""
    has = {
        name for name in ("dataset_dict.json", "dataset_info.json", "state.json") if (folder / name).is_file()
    }
    return "dataset_dict.json" in has or len(has) == 2


def _can_write(folder: Path) -> bool:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError:
        return False
    return os.access(folder, os.W_OK | os.X_OK)
