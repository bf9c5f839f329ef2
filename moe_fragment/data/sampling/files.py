"""Sample the rows of local data files.

Small files are read whole. Of larger ones, evenly spaced windows or Parquet row groups are read. A compressed file
cannot be entered in the middle, so only as much of its beginning is sampled as decompresses in about two seconds.
"""

from __future__ import annotations

import codecs
import dataclasses
import itertools
import json
import re
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from moe_fragment.data.arrow_rows import table_rows
from moe_fragment.data.delimited import find_header, read_cells
from moe_fragment.data.formats import ARROW_ENDINGS, DELIMITED_ENDINGS, JSON_ENDINGS, record_batches
from moe_fragment.data.json_files import json_rows
from moe_fragment.data.plain_text import NotText, TextFile, text_files
from moe_fragment.data.rows import detect_format
from moe_fragment.data.sampling.sample import Excerpt, RowSample, concatenate
from moe_fragment.data.sampling.windows import WINDOW_BYTES, csv_parser, json_parser, sample_windows
from moe_fragment.data.spacing import spread
from moe_fragment.schema import ConfigError

_MAX_FILES = 64
PARSED_BYTES = 1 << 23
_DECOMPRESSED_BYTES = 1 << 29
_SLOWDOWNS = {b"BZ": 16, b"\xfd7": 4}  # of bzip2 and xz, relative to gzip
_WRAPPER_CHARACTERS = 1 << 20
_WRAPPED_ROWS = re.compile(r"\s*\{[^\[]*\[\s*(?=\{)")
_EXCERPT_BYTES = 1 << 16


@dataclasses.dataclass(frozen=True)
class FileSampler:
    """Draws up to `limit` rows from files."""

    limit: int
    text_column: str
    is_wanted: Callable[[Collection[str]], bool]
    """Returns whether rows with these columns can be trained on."""
    share: float = 1.0
    """The fraction of the reading budget that this sampler may use."""
    max_files: int = _MAX_FILES
    has_long_excerpts: bool = False
    """Whether the excerpt of a plain-text file uses all of the file's budget."""

    def sample(self, paths: Sequence[Path], where: str) -> RowSample:
        """Sample the files. If one is unreadable, raise a `ConfigError` that names the recipe field `where`."""
        try:
            sizes_bytes = {path: max(1, path.stat().st_size) for path in paths}
        except OSError as error:
            raise ConfigError(f"{where}: {error.filename} cannot be read ({error.strerror})") from None
        chosen = spread(paths, self.max_files)
        chosen_bytes = sum(sizes_bytes[path] for path in chosen)
        samples = [self._part(sizes_bytes[path] / chosen_bytes)._sample_path(path, where) for path in chosen]
        return concatenate(
            samples, self.limit, sum(sizes_bytes[path] for path in paths) / max(1, chosen_bytes)
        )

    def _quota(self) -> int:
        """Return how many rows to convert: ample for this file's part of the sample."""
        return int(self.limit * min(2.0, 16 * self.share)) + 1

    def _part(self, fraction: float) -> FileSampler:
        return dataclasses.replace(self, share=self.share * max(fraction, 1 / self.max_files))

    def _sample_path(self, path: Path, where: str) -> RowSample:
        name = str(path)
        samples = []
        try:
            members = sum(1 for _ in text_files(path))
            chosen = set(spread(range(members), max(1, round(self.max_files * self.share))))
            for number, file in enumerate(text_files(path)):
                name = file.name
                if number in chosen:
                    samples.append(self._part(1 / len(chosen))._sample_file(file, _stored_bytes(path, file)))
        except NotText as error:
            raise ConfigError(f"{where}: {name} {error}") from None
        return concatenate(samples, self.limit, members / max(1, len(chosen)))

    def _sample_file(self, file: TextFile, stored_bytes: int) -> RowSample:
        if file.ending in ARROW_ENDINGS:
            return self._sample_table(file)
        parsed_bytes = max(2 * WINDOW_BYTES, int(PARSED_BYTES * self.share))
        size_bytes, reach_bytes = self._measure(file, stored_bytes, parsed_bytes)
        excerpt_characters = parsed_bytes if self.has_long_excerpts else _EXCERPT_BYTES
        with file.open_text() as text:
            head = text.read(excerpt_characters)
            encoding = codecs.lookup(getattr(text, "encoding", "utf-8")).name
        if file.ending not in (*JSON_ENDINGS, *DELIMITED_ENDINGS):
            scale = size_bytes / len(head.encode(encoding)) if len(head) == excerpt_characters else 1.0
            return RowSample([(file.name, Excerpt(head, scale))], 1)
        if size_bytes <= parsed_bytes:
            rows = list(self._rows(file))
            return RowSample(spread(rows, self.limit), len(rows))
        if encoding.startswith("utf-8"):
            header = find_header(file, self.is_wanted) if file.ending in DELIMITED_ENDINGS else None
            parse = csv_parser(header) if header else json_parser(self._row_test(file))
            with file.open_bytes() as stream:
                sample = sample_windows(
                    stream, file.name, reach_bytes, parsed_bytes // WINDOW_BYTES, parse, self.limit
                )
            if sample.rows:
                return concatenate([sample], self.limit, size_bytes / reach_bytes)
        rows = list(itertools.islice(self._rows(dataclasses.replace(file, is_streamed=True)), self.limit))
        return RowSample(rows, len(rows) if len(rows) < self.limit else None)

    def _row_test(self, file: TextFile) -> Callable[[dict[str, Any]], bool]:
        """Return a function that tells the rows of a JSON file from nested objects, such as content parts."""
        first = self._first_row(file)
        has_text = isinstance(first, dict) and self.text_column in first
        if has_text:
            return lambda row: self.text_column in row and 2 * len(row.keys() & first.keys()) > len(row)
        # An object within a row can look like a row, as do the turns `{"user": ..., "assistant": ...}`.
        cells = first.values() if isinstance(first, dict) else ()
        inner = [cell[0] if isinstance(cell, list) and cell else cell for cell in cells]
        inner_formats = {detect_format(value) for value in inner if isinstance(value, dict)}
        inner_formats -= {None, detect_format(first) if inner else None}
        return lambda row: (
            self.is_wanted(row.keys() - {self.text_column}) and detect_format(row) not in inner_formats
        )

    def _first_row(self, file: TextFile) -> Any:
        """Return the first row of a large JSON file, without parsing all of an object that wraps the rows."""
        if file.ending == ".json":
            with file.open_text() as stream:
                head = stream.read(_WRAPPER_CHARACTERS)
            if (match := _WRAPPED_ROWS.match(head)) and _leading_value(head.lstrip()) is None:
                first = _leading_value(head[match.end() :])
                if first and self.is_wanted(first):
                    return first
        return next((row for _, row in self._rows(file)), None)

    def _measure(self, file: TextFile, stored_bytes: int, trial_bytes: int) -> tuple[int, int]:
        """Return a file's estimated size after decompression, and how many of these bytes may be sampled."""
        with file.opener() as stored:
            magic = stored.read(2)
            stored.seek(0)
            budget_bytes = max(trial_bytes, int(_DECOMPRESSED_BYTES * self.share / _SLOWDOWNS.get(magic, 1)))
            with dataclasses.replace(file, opener=lambda: stored).open_bytes() as stream:
                if stream is stored:
                    is_member = isinstance(stored, zipfile.ZipExtFile)
                    return stored_bytes, min(stored_bytes, budget_bytes) if is_member else stored_bytes
                read_bytes = 0
                while read_bytes < budget_bytes // 2:  # Sampling decompresses these bytes again.
                    if not (block := stream.read(WINDOW_BYTES)):
                        return read_bytes, read_bytes
                    read_bytes += len(block)
                return read_bytes * stored_bytes // stored.tell(), read_bytes

    def _rows(self, file: TextFile) -> Iterator[tuple[str, Any]]:
        if file.ending in JSON_ENDINGS:
            with file.open_text() as stream:
                for unit, number, row in json_rows(stream, self.text_column, file.ending == ".json"):
                    yield f"{file.name} {unit} {number}", row
        elif header := find_header(file, self.is_wanted):
            for line, cells in read_cells(file, header, skip_spaces=header.is_spaced):
                if "".join(cells).strip() and cells != header.names:
                    yield f"{file.name} line {line}", dict(zip(header.names, cells, strict=False))

    def _sample_table(self, file: TextFile) -> RowSample:
        with suppress(pa.ArrowException, OSError), file.opener() as stored:
            return self._sample_parquet(file.name, pq.ParquetFile(stored))
        for open_arrow in (pa.ipc.open_stream, pa.ipc.open_file):
            with suppress(pa.ArrowException, OSError), pa.memory_map(file.name) as mapped:
                return self._sample_arrow(file.name, open_arrow(mapped))
        # The file is compressed or damaged. The general reader decompresses it, or explains the problem.
        total = sum(len(batch) for batch in record_batches(file, lambda schema: schema.names[:1]))
        batches = record_batches(file, lambda schema: schema.names)
        return RowSample(_take(file.name, batches, 0, spread(range(total), self.limit)), total)

    def _sample_arrow(self, name: str, reader: Any) -> RowSample:
        if isinstance(reader, pa.RecordBatchStreamReader):  # as `save_to_disk` writes; reading copies nothing
            table = reader.read_all()
            return RowSample(
                _take(name, table.to_batches(), 0, spread(range(len(table)), self._quota())), len(table)
            )
        batches = reader.num_record_batches
        if not batches:
            return RowSample([], 0)
        first = reader.get_batch(0)
        affordable = int(_DECOMPRESSED_BYTES * self.share / max(1, first.nbytes))
        chosen = spread(range(batches), max(1, affordable))
        samples = []
        for number in chosen:
            batch = reader.get_batch(number)
            indices = spread(range(len(batch)), self._quota() // len(chosen) + 1)
            samples.append(RowSample(_take(name, [batch], number * len(first), indices), len(batch)))
        return concatenate(samples, self.limit, batches / len(chosen))

    def _sample_parquet(self, name: str, parquet: pq.ParquetFile) -> RowSample:
        groups = [parquet.metadata.row_group(number) for number in range(parquet.num_row_groups)]
        starts = [0, *itertools.accumulate(group.num_rows for group in groups)]
        fraction = _DECOMPRESSED_BYTES * self.share / max(1, sum(group.total_byte_size for group in groups))
        chosen = spread(
            range(len(groups)), max(1, round(_MAX_FILES * self.share), int(fraction * len(groups)))
        )
        chosen_rows = max(1, sum(groups[number].num_rows for number in chosen))
        depth = min(1.0, fraction * starts[-1] / chosen_rows)
        samples = []
        for number in chosen:
            size = groups[number].num_rows
            count = self._quota() * size // chosen_rows + 1
            indices = spread(range(min(size, max(count, int(size * depth)))), count)
            batches = parquet.iter_batches(1024, [number], use_threads=False)
            samples.append(RowSample(_take(name, batches, starts[number], indices), size))
        return concatenate(samples, self.limit, starts[-1] / chosen_rows)


def _leading_value(text: str) -> Any:
    """Return the JSON value that `text` begins with, or None if it is incomplete."""
    try:
        return json.JSONDecoder().raw_decode(text)[0]
    except ValueError:
        return None


def _stored_bytes(path: Path, file: TextFile) -> int:
    if file.name == str(path):
        return path.stat().st_size
    with zipfile.ZipFile(path) as archive:
        return archive.getinfo(file.name.removeprefix(f"{path}/")).file_size


def _take(
    name: str, batches: Iterable[pa.RecordBatch], first_row: int, indices: Sequence[int]
) -> list[tuple[str, Any]]:
    """Return the rows at the ascending `indices` of `batches`, which begin at row `first_row` of the file `name`."""
    rows: list[tuple[str, Any]] = []
    start = 0
    for batch in batches:
        while len(rows) < len(indices) and (index := indices[len(rows)]) < start + len(batch):
            (cells,) = table_rows(batch.slice(index - start, 1))
            rows.append((f"{name} row {first_row + index + 1}", cells))
        if len(rows) == len(indices):
            break
        start += len(batch)
    return rows
