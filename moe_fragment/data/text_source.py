"""Load user datasets from local files, directories, saved datasets and the Hugging Face Hub."""

from __future__ import annotations

import glob
import json
import logging
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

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

from moe_fragment.coordination.object_store.s3_files import register_s3
from moe_fragment.data.corpus import TEXT
from moe_fragment.data.formats import arrow_kinds, has_format, missing_text_message
from moe_fragment.data.plain_text import file_ending, text_files
from moe_fragment.data.report import ContentReport, unused_column
from moe_fragment.data.rows import is_supervised
from moe_fragment.data.text_cache import are_supervised, cached_dataset
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import FILE_FORMATS


def file_documents(
    pattern: str,
    text_column: str,
    where: str,
    cache: Path,
    *,
    row_format: str = "text",
    field: str = "files",
    workers: int = 1,
    mapped: Sequence[str] = (),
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
        if is_saved(path):
            saved = load_from_disk(str(path))
            if isinstance(saved, DatasetDict):
                raise ConfigError(
                    f"{where}: {pattern} has the splits {', '.join(saved)}: to choose one, set 'source: hub', set "
                    "'path' to this directory and 'split' to the split's name"
                )
            return _select_columns(saved, text_column, f"{where}: {pattern}", row_format)
    except OSError as error:
        raise ConfigError(f"{where}: {pattern!r} cannot be read ({error.strerror or error})") from None
    return cached_dataset(
        matching_files(pattern, where), text_column, where, cache, row_format, workers, mapped
    )


def has_supervised_rows(pattern: str, text_column: str, row_format: str, where: str) -> bool:
    """Return whether the files matching `pattern` hold fine-tuning examples rather than plain text.

    The answer agrees with `file_documents`, but does not require reading all the files.
    """
    files, path = matching_files(pattern, where), Path(pattern).expanduser()
    if is_saved(path):
        files = [file for file in files if file.suffix == ".arrow"]
    return are_supervised(files, text_column, row_format, where)


def matching_files(pattern: str, where: str) -> list[Path]:
    """List the files of a file name, directory or glob in name order. Raise `ConfigError` if there are none."""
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
    report: ContentReport | None = None,
    workers: int = 1,
    mapped: Sequence[str] = (),
) -> Dataset:
    """Load one split of a Hugging Face dataset.

    `path`, `name`, `split`, `data_files` and `revision` are as in `datasets.load_dataset`. `path` may also be a
    `save_to_disk` directory or a directory of data files. Plain text is returned in the `TEXT` column. Fine-tuning
    examples, such as chats, have no such column.

    `where` is the recipe field to name in a `ConfigError`. `mapped` has the columns that the recipe maps. `report`
    receives the unused columns of downloaded plain text.
    """
    folder = Path(path).expanduser()
    with loading_options(path, split, where, cache, data_files, revision) as options:
        if is_saved(folder):
            if name is not None:
                raise ConfigError(
                    f"{where}.name: {path!r} was written by save_to_disk, so it has no named configurations; remove "
                    "`name`"
                )
            saved = load_from_disk(str(folder))
            parts = saved if isinstance(saved, DatasetDict) else {split_names(split)[0]: saved}
            selected = _select_split(list(parts), parts.__getitem__, split, where)
            return _select_columns(selected, text_column, f"{where}.text_column: {path!r}", row_format)
        if files := split_files(path, name, options):

            def read(part: str) -> Dataset:
                return cached_dataset(
                    files[part], text_column, f"{where}.path", cache, row_format, workers, mapped
                )

            return _select_split(list(files), read, split, where)
        if path == "csv":
            options["keep_default_na"] = False  # pandas would drop texts such as `NA` and `null`
        elif path == "text":
            options["encoding"] = "utf-8-sig"  # drops a byte-order mark
        dataset = load_dataset(str(folder) if folder.is_dir() else path, name, split=split, **options)
    selected = _select_columns(dataset, text_column, f"{where}.text_column: {path!r}", row_format)
    if report is not None and TEXT in selected.column_names:
        unused = [unused_column(column) for column in dataset.column_names if column != text_column]
        report.add(unused, f"{path} row 1", len(dataset))
    return selected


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
            if folder.is_dir() or path in FILE_FORMATS:
                raise ConfigError(f"{where}.revision: {path!r} is not a hub repository; remove `revision`")
            options["revision"] = revision
        if data_files is not None:
            if is_saved(folder):
                raise ConfigError(
                    f"{where}.data_files: {path!r} was written by save_to_disk and is loaded whole; remove `data_files`"
                )
            register_s3()
            patterns = [data_files] if isinstance(data_files, str) else data_files
            part = "train" if split == "all" else split_names(split)[0]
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


def _redact_credentials(record: logging.LogRecord) -> bool:
    """Remove credentials from a log record. The `repr` of a failed HTTP request includes its headers."""
    if isinstance(record.args, tuple):
        record.args = tuple(error_reason(arg) if isinstance(arg, Exception) else arg for arg in record.args)
    record.msg = without_credentials(record.getMessage())
    record.args = ()
    return True


# fsspec logs the full URL of every request that it retries.
logging.getLogger("fsspec.http").addFilter(_redact_credentials)


def directory_files(path: str, name: str | None, options: dict[str, Any]) -> dict[str, list[Path]] | None:
    """Map each split of a local directory without a dataset card to its files, whatever their formats.

    `options` comes from `loading_options`. Return None if `path` is another kind of dataset.
    """
    folder = Path(path).expanduser().absolute()
    if (path in FILE_FORMATS and "data_files" in options) or not folder.is_dir():
        return None
    if name is None and is_saved(folder):
        parts = [folder] if (folder / "state.json").is_file() else sorted(folder.iterdir())
        return {
            "train" if part == folder else part.name: [
                part / file["filename"]
                for file in json.loads((part / "state.json").read_bytes())["_data_files"]
            ]
            for part in parts
            if is_saved(part)
        }
    if name is not None or (folder / "README.md").exists():
        return None
    patterns = options.get("data_files") or get_data_patterns(str(folder))
    splits = DataFilesDict.from_patterns(patterns, base_path=str(folder))
    return {str(split): list(map(Path, files)) for split, files in splits.items()}


def _holds_format(file: str, builder: str) -> bool:
    """Return whether a local file, or every member of a zip archive, has an extension of the format `builder`."""
    if file_ending(file) != ".zip":
        return has_format(file, builder)
    return all(has_format(member.name, builder) for member in text_files(Path(file)))


def split_files(path: str, name: str | None, options: dict[str, Any]) -> dict[str, list[Path]]:
    """Map each split of a local dataset, such as `train`, to its files.

    The splits are inferred from the file names or from the dataset's README.md. The result is empty if the files are
    remote, or have a format that only the `datasets` library can read.
    """
    folder = Path(path).expanduser().absolute()
    if path in FILE_FORMATS and "data_files" in options:
        if path == "text" or "://" in str(options["data_files"]):  # `text` means one document per line
            return {}
        splits = DataFilesDict.from_patterns(options["data_files"])
        if not all(_holds_format(file, path) for files in splits.values() for file in files):
            return {}
    elif not folder.is_dir():
        return {}
    elif (plain := directory_files(path, name, options)) is not None:
        return plain
    else:
        builder = load_dataset_builder(str(folder), name, **options)
        is_native = type(builder).__module__.rpartition(".")[2] in FILE_FORMATS
        splits = builder.config.data_files if is_native else {}
    return {str(split): list(map(Path, files)) for split, files in splits.items()}


def _select_columns(dataset: Dataset, column: str, where: str, row_format: str) -> Dataset:
    if is_supervised(dataset.column_names, column, row_format, where):
        # A column named exactly `TEXT` marks plain text. Parsing a row strips the space again.
        return dataset.rename_column(TEXT, f"{TEXT} ") if TEXT in dataset.column_names else dataset
    kinds = arrow_kinds(dataset.features.arrow_schema)
    if kinds.get(column) != "text":
        raise ConfigError(f"{where} has {missing_text_message(column, kinds)}")
    dataset = dataset.select_columns([column])
    return dataset if column == TEXT else dataset.rename_column(column, TEXT)


def _select_split(names: Sequence[str], read: Callable[[str], Dataset], split: str, where: str) -> Dataset:
    """Evaluate a `load_dataset` split expression such as `train[:10%]+test`, loading each split with `read`."""
    split = "+".join(names) if split == "all" else split
    wanted = split_names(split)
    for name in wanted:
        if name not in names:
            raise ConfigError(f"{where}.split: the dataset has no split {name!r}, only {', '.join(names)}")
    parts = {name: read(name) for name in wanted}
    chosen = ReadInstruction.from_spec(split).to_absolute({name: len(part) for name, part in parts.items()})
    return concatenate_datasets([parts[span.splitname].select(range(span.from_, span.to)) for span in chosen])


def split_names(split: str) -> list[str]:
    """Return the names in a split expression such as `train[:10%]+test`."""
    return [part.partition("[")[0].strip() for part in split.split("+")]


def _list_files(folder: Path) -> list[Path]:
    """List the non-hidden files below a directory recursively, following symbolic links."""
    below = map(Path, glob.glob(f"{glob.escape(str(folder))}/**", recursive=True))
    return sorted(path for path in below if path.is_file())


def is_saved(folder: Path) -> bool:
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
