"""All table formats yield the same documents, and malformed files give precise errors."""

from __future__ import annotations

import csv
import gzip
import io
import json
import tempfile
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.data.formats import read_texts
from moe_fragment.data.plain_text import NotText, text_files

Rows = list[dict[str, str | int]]


def read(path: Path, column: str = "text") -> list[str | None]:
    return [
        text for file in text_files(path) for batch in read_texts(file, column) for text in batch.to_pylist()
    ]


def separated(separator: str, encoding: str) -> Callable[[Rows], bytes]:
    def write(rows: Rows) -> bytes:
        buffer = io.StringIO()
        writer = csv.DictWriter(buffer, list(rows[0]), delimiter=separator)
        writer.writeheader()
        writer.writerows(rows)
        return buffer.getvalue().encode(encoding)

    return write


def parquet(rows: Rows) -> bytes:
    buffer = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(rows), buffer)
    return buffer.getvalue()


def arrow(new: Callable[..., pa.ipc.RecordBatchStreamWriter]) -> Callable[[Rows], bytes]:
    def write(rows: Rows) -> bytes:
        table, buffer = pa.Table.from_pylist(rows), io.BytesIO()
        with new(buffer, table.schema) as writer:
            writer.write_table(table)
        return buffer.getvalue()

    return write


def lines(rows: Rows) -> bytes:
    return "\n".join(map(json.dumps, rows)).encode()


FORMATS: list[tuple[str, Callable[[Rows], bytes]]] = [
    ("a.jsonl", lines),
    ("a.NDJSON", lambda rows: b"\xef\xbb\xbf" + lines(rows).replace(b"\n", b"\r\n\r\n")),
    ("a.json", lambda rows: json.dumps(rows, ensure_ascii=False).encode()),
    ("a.json", lambda rows: json.dumps(rows, indent=2).encode("utf-16")),
    ("a.json", lambda rows: json.dumps({"version": 2, "data": rows}).encode()),
    ("a.json", lambda rows: "\n".join(json.dumps(row, indent=1) for row in rows).encode()),
    ("a.csv", separated(",", "utf-8")),
    ("A.CSV", separated(";", "utf-8-sig")),
    ("a.csv", lambda rows: b"sep=;\r\n" + separated(";", "utf-8")(rows)),
    ("a.tsv", separated("\t", "utf-16")),
    ("a.csv.gz", lambda rows: gzip.compress(separated("|", "utf-8")(rows))),
    ("a.Parquet", parquet),
    ("a.parquet.gz", lambda rows: gzip.compress(parquet(rows))),
    ("a.arrow", arrow(pa.ipc.new_stream)),
    ("a.arrow", arrow(pa.ipc.new_file)),
]
WORDS = st.text(st.characters(codec="utf-8", exclude_characters="\0\r"), max_size=20)
NAMES = st.text(st.sampled_from("text.Text_ é-0$,;"), min_size=1).filter(lambda name: name == name.strip())


@given(
    texts=st.lists(
        WORDS | st.sampled_from(["NA", "null", "2020-01-01", "1", 'a "b" c', "a,b;c\td|e"]), min_size=1
    ),
    column=NAMES,
    others=st.sets(NAMES, max_size=2),
)
@settings(max_examples=25, derandomize=True)
def test_every_format_gives_the_same_documents(texts: list[str], column: str, others: set[str]) -> None:
    """Any column name works, and no text is parsed as a number, a date or null."""
    texts = [*texts, "last"]
    rows: Rows = [
        {**dict.fromkeys(sorted(others - {column}), index), column: text} for index, text in enumerate(texts)
    ]
    with tempfile.TemporaryDirectory() as folder:
        for name, write in FORMATS:
            path = Path(folder, name)
            path.write_bytes(write(rows))
            assert read(path, column) == texts, name


@pytest.mark.parametrize(
    ("name", "data", "texts"),
    [
        (
            "a.jsonl",
            b'{"text": "broken \\ud83d emoji"}\n{"text": "\\ud83d\\ude00"}',
            ["broken \ufffd emoji", "😀"],
        ),
        ("a.jsonl", b'{"text": "a"}\n{"text": null}\n{"text": "b", "late": [1]}', ["a", None, "b"]),
        ("a.jsonl", b"\n\n", []),
        ("a.json", b'["one", "two"]', ["one", "two"]),
        ("a.json", b'{"text": "a", "tags": ["b"]}', ["a"]),
        ("a.csv", b'\n"text"\n"a, b"\n\nc, d\n', ["a, b", "c, d"]),
        ("a.csv", b"n,text\n1,a,,\n,\n  \n", ["a", "", None]),
        ("a.csv", b"Support tickets\nid,text\n1,a\n", ["a"]),
        ("a.csv", b"Tickets, March\n\nid;text\n1;a\n", ["a"]),
        ("a.csv", b"Tickets,,\n,,\nid,text,n\n1,a,2\n", ["a"]),
        ("a.csv", b'id, text\n1, "a, b"\n2, "c\nd"\n', ["a, b", "c\nd"]),
        ("a.csv", b"id,text\n1,  indented\n", ["  indented"]),
        ("a.csv", b"```csv\nid,text\n1,a\n```\n", ["a"]),
        ("a.json", b'```json\n[\n  // generated\n  {"text": "# a"}\n]\n```', ["# a"]),
        ("a.txt", b'{"text": "a"}', ['{"text": "a"}']),
        ("a.md", b"", [""]),
    ],
)
def test_irregular_files_are_read(tmp_path: Path, name: str, data: bytes, texts: list[str | None]) -> None:
    (tmp_path / name).write_bytes(data)
    assert read(tmp_path / name) == texts


CHAT = b'{"id": 1, "messages": [{"role": "user", "content": "hi"}], "summary": "x"}\n'


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        (
            "a.jsonl",
            b'{"text": "a"}\n\n{"txt": "b"}\n',
            r"line 3: no text .*; is it 'text_column: txt'\?",
        ),
        ("a.jsonl", b'{"text": "a"}\nnot json\n', r"line 2: not JSON \(Expecting value\)"),
        ("a.jsonl", b'{"text": "a"}\n{"text": "b', r"line 2: not JSON \(Unterminated .* at column 10\)"),
        ("a.jsonl", b'{"text": "a" "b"}\n{}', r"line 1: not JSON \(Expecting ',' delimiter\)"),
        ("a.jsonl", b'{"text": 3}', r"line 1: no text under 'text', only 'text' \(a number\)"),
        ("a.jsonl", CHAT * 2, r"line 1: .* 'messages' \(a list\), .*; .* 'format: messages'"),
        (
            "a.jsonl",
            b"1\n2\n",
            "line 1: expected a string or an object with the key 'text', but the row is a number",
        ),
        (
            "a.jsonl",
            b'{"text": ""}\n{"text": null}',
            "no text in the column 'text', which is empty in all 2 rows",
        ),
        ("a.json", b'[\n{"text": "a"},\n{"text": ["b"]}]', r"entry 2: no text .* 'text' \(a list\)"),
        ("a.json", b'[\n{"text": "a"},\n{"text" "b"}]', r"line 3: not JSON"),
        ("a.jsonl", b'{"prompt": "Q"}', "only 'prompt' .* Fine-tuning needs .*prompt/completion"),
        ("a.csv", b"id,Text\n1,a\n", "no text under 'text', .*; is it 'text_column: Text'"),
        (
            "a.csv",
            b"id,text\n1,a\n2,b, c\n",
            "line 3: 3 cells where the header has 2; text with ',' .* needs quotes",
        ),
        ("a.csv", b"id,text\n1,a\nb\n", "line 3: 1 cells where the header has 2; .* a line break"),
        ("a.csv", b'id,text\n1,a\n2,"b\n3,c\n4,d\n', "line 3: quotes do not match"),
        ("a.csv", b"Support tickets\nid,body\n1,a\n", r"only 'id' \(text\), 'body'"),
        ("a.csv", b"kind,body\ntext,a\ntext,b\n", r"only 'kind' \(text\), 'body'"),
        ("a.csv", b"Tickets\n\nid,text\n1,a,b\n", "line 4: 3 cells"),
        ("a.csv", b"text,text\na,b\n", "has 2 columns called 'text'"),
        ("a.parquet", parquet([{"content": "a", "n": 1}]), "only 'content' .*; is it 'text_column: content'"),
        ("a.parquet", b"no such thing", "cannot be read as parquet"),
        ("a.arrow", arrow(pa.ipc.new_file)([{"text": 1}]), r"only 'text' \(a number\)"),
    ],
)
def test_errors_name_the_problem_and_its_location(
    tmp_path: Path, name: str, data: bytes, message: str
) -> None:
    (tmp_path / name).write_bytes(data)
    with pytest.raises(NotText, match=message):
        read(tmp_path / name)


def test_a_long_table_comes_in_batches(tmp_path: Path) -> None:
    row = json.dumps({"text": "x" * 1_000_000})
    (tmp_path / "a.jsonl").write_text("\n".join([row] * 20))
    (file,) = text_files(tmp_path / "a.jsonl")
    assert [len(batch) for batch in read_texts(file, "text")] == [9, 9, 2]
