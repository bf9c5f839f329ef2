"""List the files of a streamed dataset, and read their texts from any row, with retries.

`datasets` finds and opens the files. Parquet is parsed here, because `datasets` reaches a row only by downloading all
earlier row groups of its file. JSON, CSV and text go through the readers of local files, because `datasets` infers
column types, which changes texts such as `NA`. It parses other formats, and those that a dataset card configures.
"""

from __future__ import annotations

import copy
import dataclasses
import gzip
import logging
import os
import re
from collections.abc import Collection, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO

import pyarrow as pa
import pyarrow.parquet as pq
from datasets import BuilderConfig, DatasetBuilder, load_dataset_builder
from datasets.utils.file_utils import xgetsize, xopen

from moe_fragment.coordination.object_store.errors import is_outage
from moe_fragment.data.corpus import TEXT, stable_hash
from moe_fragment.data.formats import (
    arrow_kinds,
    has_format,
    missing_text_message,
    read_columns,
    read_lines,
    read_texts,
)
from moe_fragment.data.plain_text import NotText, TextFile, file_ending, unpacked
from moe_fragment.data.report import ContentReport, unused_beside_text
from moe_fragment.data.retries import Backoff, is_permanent, is_remote, reload_credentials
from moe_fragment.data.rows import detect_format
from moe_fragment.data.streaming.listing import LISTING_THREADS, list_bucket
from moe_fragment.data.text_source import directory_files, error_reason, loading_options, without_credentials
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import FILE_FORMATS, DomainConfig

log = logging.getLogger(__name__)

_BATCH_ROWS = 128
_BUFFER_BYTES = 1 << 20
_ENDINGS = {"json": ".json", "csv": ".csv", "text": ".txt", "parquet": ".parquet"}
_HUB_COMMIT = re.compile(r"hf://datasets/[^@]+@([0-9a-f]{40})/")


def _identity(url: str, size_bytes: int | None = None) -> object:
    """Identify a file's contents without reading it: by its hub commit and path, or else by its name and size."""
    if _HUB_COMMIT.match(url):
        return url
    return os.path.basename(without_credentials(url)), xgetsize(url) if size_bytes is None else size_bytes


def _has_parser_options(config: BuilderConfig) -> bool:
    """Return whether a dataset card changes how its files are parsed, for example with `column_names`."""
    general = {"features", *(field.name for field in dataclasses.fields(BuilderConfig))}
    changed = {
        field.name: getattr(config, field.name)
        for field in dataclasses.fields(config)
        if field.name not in general and getattr(config, field.name) != field.default
    }
    return changed not in ({}, {"sep": "\t"})


def _transient_cause(error: NotText) -> Exception | None:
    """Return the error that caused `error`, if it may be transient."""
    cause = error.__context__
    return (
        cause
        if isinstance(cause, OSError | RuntimeError) and not isinstance(cause, gzip.BadGzipFile)
        else None
    )


def _open_parquet(stream: IO[bytes]) -> pq.ParquetFile | None:
    """Open a Parquet file. Return None if it is something else, such as a compressed file or a Git LFS pointer."""
    try:
        return pq.ParquetFile(stream, buffer_size=_BUFFER_BYTES, pre_buffer=False)
    except pa.ArrowInvalid:
        stream.seek(0)
        if stream.read(4) == b"PAR1":
            raise
        return None


class DatasetFiles:
    """The data files of one split of the dataset at `path`. `where` is the recipe field that errors name.

    Attributes:
        urls: the location of each file.
        commit: the Hugging Face Hub commit that holds the files, or None if they are elsewhere.
        fingerprint: a hash of the file names, and of the commit or else the file sizes.

    Raises:
        ConfigError: the files cannot be listed. An outage of a bucket or HTTP server is first retried for ten minutes.
    """

    def __init__(self, config: DomainConfig, path: str, where: str, cache: Path) -> None:
        self._column = config.text_column
        self._where = where
        self._report = ContentReport(is_partial=True)
        self._announced: int | None = None
        patterns = [config.data_files] if isinstance(config.data_files, str) else config.data_files
        has_remote_files = any(map(is_remote, patterns or ()))
        backoff = Backoff()
        while True:
            try:
                self._list_files(config, path, cache)
                return
            except ConfigError as error:
                if not has_remote_files or not is_outage(error) or backoff.is_exhausted:
                    raise
                backoff.wait(str(error))

    def _list_files(self, config: DomainConfig, path: str, cache: Path) -> None:
        where = self._where
        split = config.split
        self._format: str | None = None  # None: each file's extension decides
        self._dataset, builder = None, None
        sizes_bytes: dict[str, int] = {}
        with loading_options(path, split, where, cache, config.data_files, config.revision) as options:
            # In a directory, `datasets` would silently skip all files but those with the most common extension.
            if (splits := directory_files(path, config.name, options)) is None:
                if path in FILE_FORMATS and "data_files" in options:
                    options["data_files"], sizes_bytes = list_bucket(options["data_files"])
                builder = load_dataset_builder(os.path.expanduser(path), config.name, **options)
                self._format, splits = builder.name, builder.config.data_files
            if not splits:  # `datasets` falls back to an earlier download, which lists no files.
                raise ConnectionError("its files cannot be listed")
            if split not in splits:
                raise ConfigError(
                    f"{where}.split: the dataset has no split {split!r}, only {', '.join(map(str, splits))}"
                )
            self.urls: list[str] = [*map(str, splits[split])]
            if not self.urls:
                raise FileNotFoundError("no file matches `data_files`")
            if builder and not self._can_parse(builder):
                self._dataset = builder.as_streaming_dataset(split)
                if self._dataset.num_shards != len(self.urls):
                    raise ConfigError(
                        f"{where}.streaming: the format {builder.name!r} cannot be read file by file; remove "
                        "`streaming`"
                    )
            with ThreadPoolExecutor(LISTING_THREADS) as pool:
                names = [*pool.map(_identity, self.urls, map(sizes_bytes.get, self.urls))]
        match = _HUB_COMMIT.match(self.urls[0])
        self.commit = match[1] if builder and builder.repo_id and match else None
        self.fingerprint = stable_hash(names, self._column)

    def _can_parse(self, builder: DatasetBuilder) -> bool:
        """Return whether the files can be parsed here instead of by `datasets`."""
        if builder.name == "parquet":
            return builder.config.filters is None
        return (
            (builder.name in ("json", "csv") or (builder.name, self._column) == ("text", TEXT))
            and not _has_parser_options(builder.config)
            and not any(without_credentials(url).endswith(".lz4") for url in self.urls)
        )

    def texts(self, file: int, row: int) -> Generator[str]:
        """Yield the text of each row of file number `file`, beginning at `row`. A null gives an empty string.

        After a transient error, the file is reopened at the first row that has not been yielded.

        Raises:
            ConfigError: the file is malformed, or reading has failed for ten minutes.
        """
        url = self.urls[file]
        failed_row = -1
        is_reloaded = False
        backoff = Backoff()
        while True:
            try:
                for first, texts in self._batches(file, row):
                    for text in texts[row - first :].to_pylist():
                        yield text or ""
                        row += 1
                return
            except ConfigError:
                raise
            except Exception as error:
                if row != failed_row:
                    failed_row = row
                    is_reloaded = False
                    backoff = Backoff()
                problem = f"{self._where}: {self._label(file)} cannot be read at row {row + 1} ({error_reason(error)})"
                if is_permanent(error, url, is_reloaded=is_reloaded) or backoff.is_exhausted:
                    raise ConfigError(f"{problem}; check the file and this host's access to it") from error
                backoff.wait(problem)
                is_reloaded = is_remote(url) and not is_outage(error)
                if is_reloaded:
                    reload_credentials(url)

    def take_report(self) -> ContentReport:
        """Return the findings in the rows read so far. From now on, each new kind of finding is logged."""
        self._announced = len(self._report.counts)
        return copy.deepcopy(self._report)

    def _observe(self, name: str, location: str, row: object, rows: int = 1) -> None:
        self._report.add(unused_beside_text(row, self._column), f"{name} {location}", rows)
        if self._announced is not None and self._announced < len(self._report.counts):
            for line in self._report.lines()[self._announced :]:
                log.warning("%s: %s", self._where, line)
            self._announced = len(self._report.counts)

    def _label(self, file: int) -> str:
        return without_credentials(self.urls[file])

    def _batches(self, file: int, row: int) -> Iterator[tuple[int, pa.Array]]:
        """Yield (number of the first row, texts) for consecutive batches that begin at or before `row`."""
        first = 0
        if self._dataset is not None:
            for table in self._dataset.shard(len(self.urls), file).with_format("arrow").iter(_BATCH_ROWS):
                self._check_column(file, table.schema, len(table))
                yield first, table.column(self._column)
                first += len(table)
            return
        if self._format == "parquet" or (not self._format and file_ending(self.urls[file]) == ".parquet"):
            with xopen(self.urls[file], "rb") as stream:
                if parquet := _open_parquet(stream):
                    yield from self._parse_parquet(file, parquet, row)
                    return
        for texts in self._parse_text(file):
            yield first, texts
            first += len(texts)

    def _parse_parquet(self, file: int, parquet: pq.ParquetFile, row: int) -> Iterator[tuple[int, pa.Array]]:
        self._check_column(file, parquet.schema_arrow, parquet.metadata.num_rows)
        first = 0
        for group in range(parquet.num_row_groups):
            if (end := first + parquet.metadata.row_group(group).num_rows) <= row:
                first = end
                continue
            for batch in parquet.iter_batches(_BATCH_ROWS, [group], [self._column], use_threads=False):
                yield first, batch.column(0)
                first += len(batch)

    def _parse_text(self, file: int) -> Iterator[pa.Array]:
        source = TextFile(self._label(file), partial(xopen, self.urls[file], "rb"), is_streamed=True)
        try:
            for member in unpacked(source) if source.ending == ".zip" else [source]:
                source = member
                if self._format and not has_format(source.name, self._format):
                    source = dataclasses.replace(source, assumed_ending=_ENDINGS[self._format])
                try:
                    yield from (
                        read_lines(source)
                        if source.ending == ".txt"
                        else read_texts(source, self._column, partial(self._observe, source.name))
                    )
                except NotText as error:
                    if not _transient_cause(error):
                        with suppress(NotText):
                            self._refuse_examples(file, read_columns(source, self._column) or ())
                    raise
        except NotText as error:
            if cause := _transient_cause(error):
                raise cause from cause.__cause__
            raise ConfigError(f"{self._where}: {source.name} {error}") from None

    def _check_column(self, file: int, schema: pa.Schema, rows: int) -> None:
        kinds = arrow_kinds(schema)
        if (count := schema.names.count(self._column)) > 1:
            raise ConfigError(
                f"{self._where}: {self._label(file)} has {count} columns called {self._column!r}; give them distinct "
                "names"
            )
        if kinds.get(self._column) in ("text", "null"):
            self._observe(self._label(file), "row 1", kinds, rows)
            return
        self._refuse_examples(file, kinds)
        raise ConfigError(
            f"{self._where}.text_column: {self._label(file)} has {missing_text_message(self._column, kinds)}"
        )

    def _refuse_examples(self, file: int, columns: Collection[str]) -> None:
        if self._column not in columns and (detected := detect_format(columns)):
            raise ConfigError(
                f"{self._where}.streaming: only plain text can be streamed, but {self._label(file)} has the format "
                f"'{detected}'; remove `streaming`"
            )
