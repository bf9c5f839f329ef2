"""Small copies of published corpora: their folders, names, fields and compression, with invented text.

Each function writes a layout below `root`, and returns its training documents and those of its validation split.
"""

import bz2
import gzip
import json
import struct

import pyarrow as pa
import pyarrow.parquet as pq

from moe_fragment.data.plain_text import zstd
from tests.data.corpora.reading import documents

COUNT = 120
LAYOUTS = {}


def layout(function):
    LAYOUTS[function.__name__] = function
    return function


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    data = content.encode() if isinstance(content, str) else content
    compress = {".gz": gzip.compress, ".zst": zstd.compress, ".zstd": zstd.compress, ".bz2": bz2.compress}
    path.write_bytes(compress.get(path.suffix, bytes)(data))


def lines(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def write_rows(path, column="text", **fields):
    """Write new documents, each beside the same other fields, and return them."""
    texts = documents(path.parent.name + path.name, COUNT)
    rows = [{**fields, column: text} for text in texts]
    if path.suffix == ".parquet":
        path.parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=25)
    else:
        write(path, lines(rows))
    return texts


def write_card(root, **fields):
    write(root / "README.md", f"---\n{json.dumps({'license': 'odc-by', **fields})}\n---\n# A dataset card\n")
    write(root / "LICENSE", "Terms of use")
    write(root / ".gitattributes", "*.parquet filter=lfs")


def config(name, **paths):
    return {
        "config_name": name,
        "data_files": [{"split": split, "path": path} for split, path in paths.items()],
    }


@layout
def fineweb(root):
    fields = {
        "id": "<urn:uuid:1>",
        "dump": "CC",
        "url": "https://example.org",
        "language_score": 0.9,
        "token_count": 7,
    }
    texts = [
        text
        for dump in ("CC-MAIN-2023-50", "CC-MAIN-2024-10")
        for name in ("000_00000", "000_00001")
        for text in write_rows(root / "data" / dump / f"{name}.parquet", **fields)
    ]
    (root / "sample" / "10BT").mkdir(parents=True)
    pq.write_table(pa.table({"text": texts[::3]}), root / "sample" / "10BT" / "000_00000.parquet")
    configs = [config("default", train="data/*/*"), config("sample-10BT", train="sample/10BT/*")]
    write_card(root, configs=[*configs, config("CC-MAIN-2024-10", train="data/CC-MAIN-2024-10/*")])
    return texts, []


@layout
def dolma(root):
    texts = []
    for source in ("books", "c4", "wiki"):
        texts += write_rows(
            root / source / "documents" / f"{source}-0000.json.gz", id="1", source=source, metadata={}
        )
        attributes = [{"id": "1", "attributes": {"toxicity": [[0, 9, 0.1]]}}]
        write(root / source / "attributes" / "tagger" / f"{source}-0000.json.gz", lines(attributes))
    return texts, []


@layout
def dclm(root):
    texts = []
    for shard in range(2):
        folder = root / "global-shard_01_of_10" / f"local-shard_{shard}_of_10"
        texts += write_rows(
            folder / "shard_00000000_processed.jsonl.zst", url="u", metadata={"WARC-Type": "response"}
        )
        texts += write_rows(folder / "shard_00000001_processed.jsonl.zstd", previous_word_count=5)
    write_card(root)
    return texts, []


@layout
def c4(root):
    fields = {"timestamp": "2019-04-25T12:57:54Z", "url": "https://example.org"}
    texts = [
        text for n in range(2) for text in write_rows(root / f"c4-train.0000{n}-of-00002.json.gz", **fields)
    ]
    write(root / "dataset_info.json", '{"description": "A crawl"}')
    return texts, write_rows(root / "c4-validation.00000-of-00001.json.gz", **fields)


@layout
def slimpajama(root):
    meta = {"meta": {"redpajama_set_name": "RedPajamaC4"}}
    texts = [
        text
        for n in (1, 2)
        for text in write_rows(root / "train" / f"chunk{n}" / "example_train_0.jsonl.zst", **meta)
    ]
    write_rows(root / "test" / "chunk1" / "example_holdout_1.jsonl.zst", **meta)
    write_card(root)
    return texts, write_rows(root / "validation" / "chunk1" / "example_holdout_0.jsonl.zst", **meta)


@layout
def redpajama(root):
    texts = []
    for name in ("en_head", "de_middle"):
        path = f"2023-06/0000/{name}"
        texts += write_rows(
            root / "documents" / f"{path}.json.gz", "raw_content", title="A title", url="u", nlines=3
        )
        write(
            root / "quality_signals" / f"{path}.signals.json.gz", lines([{"id": "1", "quality_signals": {}}])
        )
        write_rows(root / "minhash" / f"{path}.minhash.parquet", "id")
    write(root / "listings" / "en-2023-06-head_middle.txt", "2023-06/0000/en_head\n")
    return texts, []


@layout
def the_stack(root):
    fields = {"hexsha": "0a1b", "size": 12, "lang": "C", "max_stars_repo_licenses": ["MIT"]}
    texts = [
        text
        for language in ("c", "python")
        for text in write_rows(root / "data" / language / "train-00000-of-00001.parquet", "content", **fields)
    ]
    write(root / "licenses.json", '["MIT"]')
    write(root / "programming-languages.json", '{"C": [".c"]}')
    write_card(root)
    return texts, []


@layout
def wikipedia(root):
    texts = write_rows(
        root / "20231101.en" / "train-00000-of-00001.parquet", id="1", url="u", title="A title"
    )
    write_card(
        root, configs=[config(f"20231101.{code}", train=f"20231101.{code}/train-*") for code in ("de", "en")]
    )
    return texts, []


@layout
def wiki_extractor(root):
    texts = []
    for name in ("AA/wiki_00", "AA/wiki_01.bz2"):
        articles = [f"A title\n\n{text}" for text in documents(name, COUNT)]
        write(
            root / name,
            "".join(f'<doc id="1" url="u" title="A title">\n{text}\n</doc>\n' for text in articles),
        )
        texts += articles
    return texts + write_rows(root / "AB" / "wiki_00", id="1", revid="2", title="A title"), []


@layout
def wikipedia_search_dump(root):
    texts = documents("cirrus", COUNT)
    rows = "".join(
        '{"index":{"_type":"_doc","_id":"1"}}\n' + lines([{"title": "T", "text": text}]) for text in texts
    )
    write(root / "enwiki-20240101-cirrussearch-content.json.gz", rows)
    return texts, []


@layout
def tinystories(root):
    splits = {
        name: [text.replace(": ", ":\n\n") for text in documents(name, 2 * COUNT)]
        for name in ("train", "valid")
    }
    for name, stories in splits.items():
        write(root / f"TinyStories-{name}.txt", "".join(f"{story}\n<|endoftext|>\n" for story in stories))
    write(root / "Evaluation prompts.yaml", "- Once upon a time")
    write_card(root)
    return splits["train"], splits["valid"]


@layout
def wikitext(root):
    splits = {}
    for split in ("train", "validation", "test"):
        articles = [
            [f" = Title {number} = \n", "", f" {text} \n", "", " = = History = = \n", "", " More . \n", ""]
            for number, text in enumerate(documents(split, COUNT))
        ]
        root.mkdir(parents=True, exist_ok=True)
        rows = ["", *(row for article in articles for row in article)]
        pq.write_table(pa.table({"text": rows}), root / f"{split}-00000-of-00001.parquet", row_group_size=100)
        splits[split] = [*map("".join, articles)]
    return splits["train"], splits["validation"]


@layout
def pzstd_and_long_window(root):
    first = documents("pzstd", COUNT)
    frames = [
        zstd.compress(lines({"text": text} for text in half).encode()) for half in (first[:50], first[50:])
    ]
    root.mkdir(parents=True, exist_ok=True)
    (root / "a.jsonl.zst").write_bytes(
        b"".join(struct.pack("<III", 0x184D2A50, 4, len(each)) + each for each in frames)
    )
    second = documents("long", COUNT)
    with zstd.open(root / "b.jsonl.zst", "wt", options={zstd.CompressionParameter.window_log: 30}) as file:
        file.write(lines({"text": text} for text in second))
    return first + second, []


@layout
def ordinary_folder(root):
    notes, array, table = (documents(label, 30) for label in ("note", "array", "table"))
    for number, text in enumerate(notes):
        write(root / "test" / f"note-{number}.md", text)
    write(root / "array.json", json.dumps([{"text": text} for text in array], indent=1))
    write(root / "table.csv", "ID,Content\n" + "".join(f'1,"{text}"\n' for text in table))
    write(root / "wide.txt", "wide text\r\n<|endoftext|>\r\nmore".encode("utf-16"))
    write(root / "empty.txt", "")
    return [*notes, *array, *table, "wide text", "more"], []
