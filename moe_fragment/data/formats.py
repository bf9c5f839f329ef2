"""Read a data file as a column of texts, as rows of supervised examples, or as a single document.

Column types are never inferred: that would turn `2020-01-01` into a date and fail on rows with extra fields. Files
are read in bounded batches. A row's text field may be null, but not absent.
"""

from __future__ import annotations

import difflib
import io
import itertools
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from moe_fragment.data.arrow_rows import table_rows
from moe_fragment.data.delimited import find_header, read_cells
from moe_fragment.data.json_files import json_rows
from moe_fragment.data.plain_text import HEAD_BYTES, NotText, TextFile, check_signature, file_ending
from moe_fragment.data.rows import (
    COLUMNS,
    MAPPING_ADVICE,
    column_name,
    detect_format,
    is_header,
)

_BATCH_CHARACTERS = 8_000_000
_BATCH_ROWS = 10_000


RowObserver = Callable[[str, Any], object]
"""Receives the location of a row within its file, and the row."""


def read_texts(file: TextFile, column: str, observe: RowObserver | None = None) -> Iterator[pa.Array]:
    """Yield the documents of `file` in batches, each an Arrow array of type `large_string`.

    JSON, CSV, TSV, Parquet and Arrow files have one document per row, in `column`. A row without text gives a null. Any
    other file is one document. Raises `NotText` if the file is unreadable or the column is missing or empty.
    `observe` sees each row of a JSON, CSV or TSV file.
    """
    if file.ending in ARROW_ENDINGS:
        batches = _arrow(file, column)
    else:
        batches = _grouped(_plain(file, column, observe))
    rows, empty = 0, file.ending in TABLE_ENDINGS
    for batch in batches:
        rows += len(batch)
        empty = empty and not pc.any(pc.greater(pc.binary_length(batch), 0)).as_py()
        yield batch
    if rows and empty:
        raise NotText(f"has no text in the column {column!r}, which is empty in all {rows} rows")


def read_lines(file: TextFile) -> Iterator[pa.Array]:
    """Yield the lines of a text file in batches, without their line breaks. Raises `NotText` on failure."""
    with file.open_text() as stream:
        yield from _grouped(line.removesuffix("\n") for line in stream)


def has_format(name: str, builder: str) -> bool:
    """Return whether a file name's extension belongs to a format of the `datasets` library, such as `json`."""
    endings = {
        "json": JSON_ENDINGS,
        "csv": DELIMITED_ENDINGS,
        "parquet": ARROW_ENDINGS,
        "arrow": ARROW_ENDINGS,
        "text": (".txt",),
    }
    return file_ending(name) in endings.get(builder, ())


def read_rows(file: TextFile, mapped: Collection[str] = ()) -> Iterator[pa.Array]:
    """Yield the rows of a supervised dataset file in batches. Raises `NotText` on failure.

    Each row is the JSON string of `[location, row]`, where the location is, for example, "chat.jsonl line 3".
    `mapped` has the columns that the recipe maps, by which the header of a CSV file is recognized.
    """
    return _grouped(
        json.dumps([f"{file.name} {location}", row], ensure_ascii=False, default=str)
        for location, row in _rows(file, mapped)
    )


def read_columns(file: TextFile, text_column: str) -> list[str] | None:
    """Return the column names of a data file.

    For a JSON file, these are the keys of the first row. Return None if the file is empty or not tabular.
    """
    if file.ending in ARROW_ENDINGS:
        return next((batch.schema.names for batch in record_batches(file, lambda schema: schema.names)), None)
    if file.ending in DELIMITED_ENDINGS:
        header = find_header(file, lambda names: text_column in names or bool(detect_format(names)))
        return header.names if header else None
    if file.ending in JSON_ENDINGS:
        with file.open_text() as stream:
            for _, _, row in json_rows(stream, text_column, file.ending == ".json"):
                return list(row) if isinstance(row, dict) else [text_column]
    return None


def _rows(file: TextFile, mapped: Collection[str]) -> Iterator[tuple[str, Any]]:
    if file.ending in ARROW_ENDINGS:
        batches = record_batches(file, lambda schema: _distinct(schema.names, mapped))
        slices = (
            batch.slice(start, _BATCH_ROWS)
            for batch in batches
            for start in range(0, len(batch), _BATCH_ROWS)
        )
        for number, row in enumerate(itertools.chain.from_iterable(map(table_rows, slices)), start=1):
            yield f"row {number}", row
    elif file.ending in JSON_ENDINGS:
        with file.open_text() as stream:
            for unit, number, row in json_rows(stream, next(iter(mapped), "text"), file.ending == ".json"):
                yield f"{unit} {number}", row
    elif file.ending not in DELIMITED_ENDINGS:
        raise NotText(
            "is not in a format that can hold supervised examples; use a path pattern such as *.jsonl to "
            "select only the JSON, CSV, Parquet or Arrow files"
        )
    elif header := find_header(file, lambda names: is_header(names, mapped)):
        names = _distinct(header.names, mapped)
        for line, cells in read_cells(file, header, skip_spaces=header.is_spaced):
            if "".join(cells).strip() and cells != header.names:
                yield f"line {line}", dict(zip(names, cells, strict=False))


def _distinct(names: list[str], mapped: Collection[str]) -> list[str]:
    """Return the column names of a table. Raise `NotText` if a column that may be read occurs twice."""
    normalized = list(map(column_name, names))
    read = COLUMNS.union(map(column_name, mapped))
    for name in normalized:
        if name in read and normalized.count(name) > 1:
            raise NotText(f"has {normalized.count(name)} columns called {name!r}; give them distinct names")
    return names


def missing_text_message(column: str, kinds: Mapping[str, str]) -> str:
    """Build the error message for a data file that has no text in `column`.

    `kinds` maps the file's column names to their type names. The message lists these columns and suggests a fix.
    """
    if not kinds:
        return f"no text under {column!r}"
    listing = ", ".join(f"{name!r} ({kind})" for name, kind in itertools.islice(kinds.items(), 20))
    names = {name.casefold(): name for name, kind in kinds.items() if kind == "text" and name != column}
    near = difflib.get_close_matches(column.casefold(), names, n=1) or (
        list(names) if len(names) == 1 and "id" not in names else []
    )
    hint = (
        f"is it 'text_column: {names[near[0]]}'?" if near else "set 'text_column' to the column with the text"
    )
    if detected := detect_format(kinds):
        hint = f"to train on these rows, give them a domain with 'format: {detected}' and no 'text_column'"
    elif not near or near[0] in COLUMNS:  # such as a prompt that lacks its completion
        hint += " Fine-tuning" if near else ", and fine-tuning"
        hint += " needs messages, conversations, instruction/output, prompt/completion or input_ids"
        hint += f"; {MAPPING_ADVICE}"
    return f"no text under {column!r}, only {listing}; {hint}"


def arrow_kinds(schema: pa.Schema) -> dict[str, str]:
    """Return a readable type name for each column of a table, for error messages."""
    return {field.name: _kind(field.type) for field in schema}


def _kind(data_type: pa.DataType) -> str:
    if pa.types.is_dictionary(data_type):
        return _kind(data_type.value_type)
    if (
        pa.types.is_string(data_type)
        or pa.types.is_large_string(data_type)
        or pa.types.is_string_view(data_type)
    ):
        return "text"
    if pa.types.is_nested(data_type):
        return "an object" if pa.types.is_struct(data_type) else "a list"
    return "a number" if pa.types.is_integer(data_type) or pa.types.is_floating(data_type) else str(data_type)


def _arrow(file: TextFile, column: str) -> Iterator[pa.Array]:
    def select(schema: pa.Schema) -> list[str]:
        kinds = arrow_kinds(schema)
        if schema.names.count(column) > 1:
            raise NotText(
                f"has {schema.names.count(column)} columns called {column!r}; give them distinct names"
            )
        if kinds.get(column) not in ("text", "null"):
            raise NotText(f"has {missing_text_message(column, kinds)}")
        return [column]

    for batch in record_batches(file, select):
        yield pc.cast(batch.column(column), pa.large_string())


def record_batches(file: TextFile, select: Callable[[pa.Schema], list[str]]) -> Iterator[pa.RecordBatch]:
    """Yield the record batches of a Parquet or Arrow file.

    `select` receives the file's schema and returns the names of the columns to keep.
    """
    with file.open_bytes() as stream:
        # Both formats need random access, which a compressed stream does not provide.
        plain = isinstance(stream, io.BufferedReader)
        source = pa.PythonFile(stream, "r") if plain else pa.BufferReader(stream.read())
        head = source.read(HEAD_BYTES)
        source.seek(0)
        try:
            if head.startswith(b"PAR1"):
                table = pq.ParquetFile(source)
                schema = table.schema_arrow
                batches = table.iter_batches(batch_size=256, columns=select(schema))
            elif head.startswith(b"ARROW1"):
                table = pa.ipc.open_file(source)
                schema = table.schema
                batches = (table.get_batch(index) for index in range(table.num_record_batches))
            else:
                check_signature(head)
                batches = pa.ipc.open_stream(source)
                schema = batches.schema
            columns = select(schema)
            for batch in batches:
                yield batch.select(
                    [index for index, name in enumerate(batch.schema.names) if name in columns]
                )
        except pa.ArrowException as error:
            raise NotText(f"cannot be read as {file.ending[1:]} ({_first_line(error)})") from None


def _plain(file: TextFile, column: str, observe: RowObserver | None) -> Iterator[str | None]:
    with file.open_text() as stream:
        if file.ending in JSON_ENDINGS:
            for unit, number, row in json_rows(stream, column, file.ending == ".json"):
                if observe:
                    observe(f"{unit} {number}", row)
                yield row_text(row, column, f"{unit} {number}")
        elif file.ending in DELIMITED_ENDINGS:
            yield from _separated(file, column, observe)
        else:
            yield stream.read()


def row_text(row: Any, column: str, where: str) -> str | None:
    """Return the text in `column` of the row at the location `where`. Raises `NotText` if there is no such column."""
    if isinstance(row, dict):
        text = row.get(column)
        if isinstance(text, str) or (text is None and column in row):
            return text
        raise NotText(
            f"{where}: {missing_text_message(column, {name: json_kind(value) for name, value in row.items()})}"
        )
    if isinstance(row, str):
        return row
    raise NotText(
        f"{where}: expected a string or an object with the key {column!r}, but the row is {json_kind(row)}"
    )


def json_kind(value: Any) -> str:
    """Return a readable name for the type of a JSON value."""
    names = {str: "text", list: "a list", dict: "an object", bool: "true or false", type(None): "null"}
    return names.get(type(value), "a number")


def _separated(file: TextFile, column: str, observe: RowObserver | None) -> Iterator[str | None]:
    header = find_header(file, lambda names: column in names)
    if header is None:
        return
    if (count := header.names.count(column)) != 1:
        several = f"{count} columns called {column!r}"
        raise NotText(
            f"has {several if count else missing_text_message(column, dict.fromkeys(header.names, 'text'))}"
        )
    position = header.names.index(column)
    for line, cells in read_cells(file, header):
        if observe:
            observe(f"line {line}", dict(zip(header.names, cells, strict=False)))
        yield cells[position] if position < len(cells) else None


def _grouped(texts: Iterable[str | None]) -> Iterator[pa.Array]:
    group: list[str | None] = []
    characters = 0
    for text in texts:
        group.append(text)
        characters += len(text or "")
        if characters > _BATCH_CHARACTERS or len(group) == _BATCH_ROWS:
            yield _array(group)
            group, characters = [], 0
    if group:
        yield _array(group)


def _array(texts: list[str | None]) -> pa.Array:
    try:
        return pa.array(texts, pa.large_string())
    except UnicodeEncodeError:  # JSON can contain a lone surrogate, which UTF-8 cannot encode.
        repaired = [
            text and text.encode("utf-16", "surrogatepass").decode("utf-16", "replace") for text in texts
        ]
        return pa.array(repaired, pa.large_string())


def _first_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0]


JSON_ENDINGS = (".jsonl", ".ndjson", ".json")
DELIMITED_ENDINGS = (".csv", ".tsv", ".tab")
ARROW_ENDINGS = (".parquet", ".arrow", ".feather")
TABLE_ENDINGS = (*JSON_ENDINGS, *DELIMITED_ENDINGS, *ARROW_ENDINGS)
