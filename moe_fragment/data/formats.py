"""The documents in a file: the text column of a table, or the whole of anything else.

Problem: readers that infer what a column holds turn a text such as `2020-01-01` into a date and stop where a later
row has one field more.
Method: only the text column is read, and as text, in batches that bound memory; only a `.json` file that is one array
is held as a whole. A row without text is a fault, unless it says so with null.
"""

from __future__ import annotations

import csv
import difflib
import io
import itertools
import json
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import IO, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from moe_fragment.data.plain_text import HEAD_BYTES, NotText, TextFile, refuse_known

_BATCH_CHARACTERS = 8_000_000
_BATCH_ROWS = 10_000
_SEPARATORS = ",;\t|"
_SOMETHING = re.compile(r"\S")


def read_texts(file: TextFile, column: str) -> Iterator[pa.Array]:
    """The documents of `file`, in batches of `large_string`; null where a row has no text.

    Args:
        file: `.jsonl`, `.ndjson`, `.json`, `.csv`, `.tsv`, `.parquet` and `.arrow` are tables with a row a document;
            any other ending is a document.
        column: which column or key of a table holds the text.

    Raises:
        NotText: it cannot be read, has no such column, or nothing in it.
    """
    if file.ending in _BINARY:
        batches = _arrow(file, column)
    else:
        batches = _grouped(_plain(file, column))
    rows, empty = 0, file.ending in _TABLES
    for batch in batches:
        rows += len(batch)
        empty = empty and not pc.any(pc.greater(pc.binary_length(batch), 0)).as_py()
        yield batch
    if rows and empty:
        raise NotText(f"has no text under {column!r}: it is empty in all {rows} rows")


def no_text(column: str, kinds: Mapping[str, str]) -> str:
    """Why `column` is not it, with the columns there are and the one that was most likely meant.

    Args:
        column: what was asked for.
        kinds: what each column holds; text is called `text`.
    """
    if not kinds:
        return f"no text under {column!r}"
    there = ", ".join(f"{name!r} ({kind})" for name, kind in itertools.islice(kinds.items(), 20))
    names = {name.casefold(): name for name, kind in kinds.items() if kind == "text" and name != column}
    near = difflib.get_close_matches(column.casefold(), names, n=1) or (
        list(names) if len(names) == 1 else []
    )
    hint = f"is it 'text_column: {names[near[0]]}'?" if near else "'text_column' says where the text is"
    return f"no text under {column!r}, only {there}; {hint}"


def arrow_kinds(schema: pa.Schema) -> dict[str, str]:
    """What each column of a table holds, in words."""
    return {field.name: _kind(field.type) for field in schema}


def _kind(of: pa.DataType) -> str:
    if pa.types.is_dictionary(of):
        return _kind(of.value_type)
    if pa.types.is_string(of) or pa.types.is_large_string(of) or pa.types.is_string_view(of):
        return "text"
    if pa.types.is_nested(of):
        return "an object" if pa.types.is_struct(of) else "a list"
    return "a number" if pa.types.is_integer(of) or pa.types.is_floating(of) else str(of)


def _arrow(file: TextFile, column: str) -> Iterator[pa.Array]:
    with file.open_bytes() as stream:
        # Both formats are read from their end; a compressed stream cannot be.
        plain = isinstance(stream, io.BufferedReader) and isinstance(stream.raw, io.FileIO)
        source = pa.PythonFile(stream, "r") if plain else pa.BufferReader(stream.read())
        head = source.read(HEAD_BYTES)
        source.seek(0)
        try:
            if head.startswith(b"PAR1"):
                table = pq.ParquetFile(source)
                schema = table.schema_arrow
                batches = table.iter_batches(batch_size=256, columns=[column])
            elif head.startswith(b"ARROW1"):
                table = pa.ipc.open_file(source)
                schema = table.schema
                batches = (table.get_batch(index) for index in range(table.num_record_batches))
            else:
                refuse_known(head)
                batches = pa.ipc.open_stream(source)
                schema = batches.schema
            kinds = arrow_kinds(schema)
            if schema.names.count(column) > 1:
                raise NotText(f"has {schema.names.count(column)} columns called {column!r}")
            if kinds.get(column) not in ("text", "null"):
                raise NotText(f"has {no_text(column, kinds)}")
            for batch in batches:
                yield pc.cast(batch.column(batch.schema.get_field_index(column)), pa.large_string())
        except pa.ArrowException as error:
            raise NotText(f"is not readable {file.ending[1:]} ({_first_line(error)})") from None


def _plain(file: TextFile, column: str) -> Iterator[str | None]:
    with file.open_text() as stream:
        if file.ending in _JSON:
            for unit, number, row in _json_rows(stream, column, file.ending == ".json"):
                yield _text_of(row, column, f"{unit} {number}")
        elif file.ending in _SEPARATED:
            yield from _separated(stream, column, "\t" if file.ending != ".csv" else ",")
        else:
            yield stream.read()


def _text_of(row: Any, column: str, where: str) -> str | None:
    if isinstance(row, dict):
        text = row.get(column)
        if isinstance(text, str) or (text is None and column in row):
            return text
        raise NotText(f"{where}: {no_text(column, {name: _json_kind(value) for name, value in row.items()})}")
    if isinstance(row, str):
        return row
    raise NotText(f"{where}: no text under {column!r}, because it is {_json_kind(row)}")


def _json_kind(value: Any) -> str:
    names = {str: "text", list: "a list", dict: "an object", bool: "true or false", type(None): "null"}
    return names.get(type(value), "a number")


def _json_rows(stream: IO[str], column: str, may_wrap: bool) -> Iterator[tuple[str, int, Any]]:
    """Rows with where they stand. One a line, or, if the first line is no whole row, the file is one JSON text."""
    lines = ((number, line) for number, line in enumerate(stream, start=1) if line.strip())
    head = list(itertools.islice(lines, 2))
    if not head:
        return
    number, first = head[0]
    try:
        row = json.loads(first)
    except json.JSONDecodeError as error:
        if error.pos < len(first.rstrip()):
            raise NotText(f"line {number}: not JSON ({error.msg})") from None
        text = ""
        for number, line in head:
            text += "\n" * (number - 1 - text.count("\n")) + line
        yield from _one_json(text + stream.read(), column)
        return
    if len(head) == 1 and (may_wrap or isinstance(row, list)):
        yield from _unwrapped(row, column, number)
        return
    yield "line", number, row
    for number, line in itertools.chain(head[1:], lines):
        try:
            yield "line", number, json.loads(line)
        except json.JSONDecodeError as error:
            raise NotText(f"line {number}: not JSON ({error.msg})") from None


def _one_json(text: str, column: str) -> Iterator[tuple[str, int, Any]]:
    """The rows of an array, or of objects written over several lines each."""
    decoder, place, line = json.JSONDecoder(), 0, 1
    while found := _SOMETHING.search(text, place):
        start = found.start()
        line += text.count("\n", place, start)
        try:
            value, place = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            raise NotText(f"line {error.lineno}: not JSON ({error.msg})") from None
        yield from _unwrapped(value, column, line)
        line += text.count("\n", start, place)


def _unwrapped(value: Any, column: str, line: int) -> Iterator[tuple[str, int, Any]]:
    """The rows of an array or of an object around one; anything else is a row."""
    if isinstance(value, dict) and column not in value:
        lists = [inner for inner in value.values() if isinstance(inner, list)]
        value = lists[0] if len(lists) == 1 else value
    if isinstance(value, list):
        yield from (("entry", number, row) for number, row in enumerate(value, start=1))
    else:
        yield "line", line, value


def _separated(stream: IO[str], column: str, usual: str) -> Iterator[str | None]:
    csv.field_size_limit(sys.maxsize)  # a document is longer than what the module takes for a cell
    lines = iter(stream)
    skipped = 0
    header = next(lines, "")
    # Spreadsheets are told the separator in a line of its own.
    while header and (not header.strip() or header.lower().startswith("sep=")):
        skipped += 1
        header = next(lines, "")
    if not header:
        return
    separators = sorted(_SEPARATORS, key=lambda separator: separator != usual)
    headers = {separator: _cells(header, separator) for separator in separators}
    separator = max(separators, key=lambda separator: (column in headers[separator], len(headers[separator])))
    names = headers[separator]
    if names.count(column) != 1:
        count = names.count(column)
        several = f"{count} columns called {column!r}"
        raise NotText(f"has {several if count else no_text(column, dict.fromkeys(names, 'text'))}")
    place = names.index(column)
    if len(names) == 1:  # nothing says what would separate columns, and everything else is text
        separator = "\x1f"
    rows = csv.reader(itertools.chain([header], lines), delimiter=separator, strict=True)
    line = skipped + 2
    try:
        next(rows)
        for row in rows:
            if (len(row) < len(names) and "".join(row).strip()) or any(row[len(names) :]):
                raise NotText(
                    f"line {line}: {len(row)} cells where the header has {len(names)}; "
                    f"text with {separator!r} or a line break in it needs quotes around it"
                )
            if row:
                yield row[place] if place < len(row) else None
            line = skipped + rows.line_num + 1
    except csv.Error as error:
        raise NotText(f"line {line}: quotes do not match ({error})") from None


def _cells(header: str, separator: str) -> list[str]:
    return [name.strip() for name in next(csv.reader([header], delimiter=separator))]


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
    except UnicodeEncodeError:  # half of a surrogate pair, which JSON can write and UTF-8 cannot
        whole = [
            text and text.encode("utf-16", "surrogatepass").decode("utf-16", "replace") for text in texts
        ]
        return pa.array(whole, pa.large_string())


def _first_line(error: Exception) -> str:
    return (str(error).strip() or type(error).__name__).splitlines()[0]


_JSON = (".jsonl", ".ndjson", ".json")
_SEPARATED = (".csv", ".tsv", ".tab")
_BINARY = (".parquet", ".arrow", ".feather")
_TABLES = (*_JSON, *_SEPARATED, *_BINARY)
