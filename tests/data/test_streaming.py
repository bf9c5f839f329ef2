"""Hub options and streaming. By default, a document and its EOS fill exactly one sequence."""

import contextlib
import itertools
import json
import random
import tracemalloc
from unittest import mock

import boto3
import fsspec
import numpy as np
import pyarrow as pa
import pytest
import torch

from moe_fragment import ConfigError, Recipe
from moe_fragment.data import retries
from moe_fragment.data.batch import EXAMPLE_START
from moe_fragment.data.mixture import ClusterData
from moe_fragment.data.streaming import domain, files
from moe_fragment.data.streaming.index import SeekIndexes
from moe_fragment.data.streaming.reader import StreamReader
from moe_fragment.settings.cluster_list import check_change
from moe_fragment.settings.data import DataConfig
from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.data_preparation import prepare_data
from moe_fragment.train.preflight.data_preview import preview
from tests.data.chats import conversations, make_tokenizer, write_jsonl
from tests.data.hub import NEW, OLD, serve_hub, use_hub, write_documents
from tests.s3 import BUCKET, s3
from tests.train.runs import load, recipe_for


@pytest.fixture
def hub(tmp_path):
    with serve_hub(tmp_path) as server, use_hub(server.server_port, tmp_path / "client"):
        yield server


@pytest.fixture
def open_web(tmp_path, monkeypatch, hub):
    monkeypatch.setattr(domain, "_BLOCK_TOKENS", 170)
    monkeypatch.setattr(domain, "_BATCH_CHARACTERS", 100)
    monkeypatch.setattr(retries, "_FIRST_DELAY_S", 0.0)

    def open_web(clusters="a", index=None, data=(), others=(), tokenizer=None, **fields):
        web = {"source": "hub", "path": str(tmp_path / OLD), "streaming": True, **fields}
        settings = {
            "sequence_length": 16,
            "eval_sequences": 4,
            "cache_dir": str(tmp_path / "cache"),
            **dict(data),
        }
        config = DataConfig(domains={"web": web, **dict(others)}, **settings)
        result = ClusterData(config, [*clusters], 0, tokenizer=tokenizer)
        for stream in result.streams.values():
            stream.indexes = SeekIndexes(index)
            stack.callback(stream.close)
        return result

    with contextlib.ExitStack() as stack:
        yield open_web


@pytest.fixture
def exact_downloads(monkeypatch):
    """Scale the hub client's read-ahead to the small files, and turn off prefetching, whose progress varies."""
    monkeypatch.setattr(fsspec.spec.AbstractBufferedFile, "DEFAULT_BLOCK_SIZE", 4096)
    monkeypatch.setattr(StreamReader, "_prefetch", lambda *_: None)


def texts_of(sequences):
    return [bytes(row[:-1]).decode() for row in sequences.tolist()]


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize("is_local", [False, True])
def test_data_files_and_revision_select_what_is_read(open_web, hub, tmp_path, streaming, is_local):
    texts = write_documents(tmp_path / OLD, 3, 40)
    write_documents(tmp_path / NEW, 3, 50)
    hub.main = NEW
    place = {} if is_local else {"path": "acme/web", "revision": OLD}
    data = open_web(**place, data_files=["*-001.parquet", "train-002.*"], split="mine", streaming=streaming)
    assert sorted(texts_of(data.sequences(0, 76)) + texts_of(data.evaluation())) == texts[40:]
    assert "train-000.parquet" not in dict(hub.sent)


@pytest.mark.parametrize(
    ("count", "rows", "ending"), [(1, 124, "parquet"), (5, 20, "jsonl.gz"), (18, 2, "parquet")]
)
def test_an_epoch_has_every_document_once_except_the_held_out(open_web, tmp_path, count, rows, ending):
    texts, data = write_documents(tmp_path / OLD, count, rows, ending), open_web("ab", path="acme/web")
    assert texts_of(data.evaluation()) == texts[:4]
    size = (len(texts) - 4) // 2
    first, second = (
        texts_of(torch.cat([data.of(name).sequences(start, size) for name in "ab"])) for start in (0, size)
    )
    assert sorted(first) == sorted(second) == texts[4:]
    assert first != second


@pytest.mark.parametrize("packing", [False, True])
def test_a_stream_has_the_sequences_of_the_downloaded_dataset(open_web, tmp_path, packing):
    texts = [None, "", *("the quick fox " * n + str(n) for n in range(40)), None]
    (tmp_path / OLD).mkdir()
    write_jsonl(tmp_path / OLD / "train.jsonl", [{"text": text} for text in texts])
    options = {
        "eval_files": write_jsonl(tmp_path / "eval.jsonl", [{"text": "short"}]),
        "data": {"packing": packing, "tokenizer": "given"},
        "tokenizer": make_tokenizer(bos=True),
    }
    streamed, plain = open_web(**options), open_web(**options, streaming=False)
    size = plain.records["web"].sequences
    assert sorted(streamed.sequences(0, size).tolist()) == sorted(plain.sequences(0, size).tolist())
    assert (streamed.sequences(0, size) & EXAMPLE_START).any() == packing
    assert torch.equal(streamed.evaluation(), plain.evaluation())


@pytest.mark.parametrize(("rows", "length"), [(20, 16), (30, 7), (1, 500)])
def test_any_read_order_and_any_index_give_the_same_sequences(open_web, tmp_path, caplog, rows, length):
    """Covers retried steps, rewinds, changing batch sizes and a lost or damaged index, over several epochs."""
    write_documents(tmp_path / OLD, 6, rows, length=length)
    options = {
        "clusters": "ab",
        "weight": 3,
        "others": {"x": {"source": "files", "files": str(tmp_path / OLD)}},
    }
    first = open_web(index=tmp_path, **options)
    expected, draw = first.sequences(0, 250), random.Random(0).randrange
    first.streams["web"].close()
    (path,) = tmp_path.glob("*.index")
    whole = path.read_bytes()
    for content in (whole, whole[:-300].replace(b"1, ", b"2, ") + b"\xff\0", b""):
        path.write_bytes(content)
        data, start = open_web(index=tmp_path, **options), 200
        for _ in range(15):
            count = draw(25)
            assert torch.equal(data.sequences(start, count), expected[start : start + count])
            start = (start, (start + count) % 225, draw(225))[draw(3)]
        data.streams["web"].close()
        assert content != whole or "seek index" not in caplog.text
    assert "seek index has no entry" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("exact_downloads")
@pytest.mark.parametrize("large", [(40, 200), (4, 2000)], ids=["more-files", "longer-files"])
def test_the_first_batch_costs_the_same_for_ten_times_the_corpus(
    open_web, hub, tmp_path, large, record_property
):
    write_documents(tmp_path / OLD, 4, 200, length=4000)
    write_documents(tmp_path / NEW, *large, length=4000)
    costs = []
    for revision in (OLD, OLD, NEW):  # the first pass pays for imports
        hub.sent.clear()
        arrow_bytes = pa.total_allocated_bytes()
        tracemalloc.start()
        try:
            open_web(path="acme/web", revision=revision, data={"sequence_length": 4000}).sequences(0, 8)
            memory_bytes = tracemalloc.get_traced_memory()[1] + pa.total_allocated_bytes() - arrow_bytes
        finally:
            tracemalloc.stop()
        costs.append((sum(size for _, size in hub.sent), memory_bytes))
    record_property("downloaded and allocated bytes", costs[1:])
    assert (np.divide(costs[2], costs[1]) < 1.2).all(), costs


@pytest.mark.usefixtures("exact_downloads")
def test_resuming_downloads_no_earlier_row_groups(open_web, hub, tmp_path):
    write_documents(tmp_path / OLD, 1, 600, length=2000)
    options = {"path": "acme/web", "index": tmp_path, "data": {"sequence_length": 2000}}
    expected, resumed = open_web(**options).sequences(0, 560)[550:], open_web(**options)
    hub.sent.clear()
    assert torch.equal(resumed.sequences(550, 10), expected)
    assert 0 < sum(size for _, size in hub.sent) < 600 * 2000 / 5


def test_a_dataset_card_selects_the_files(open_web, tmp_path):
    texts = write_documents(tmp_path / OLD, 3, 10)
    configs = (
        "[{config_name: default, data_files: '*.parquet'}, {config_name: sample, data_files: '*1.parquet'}]"
    )
    (tmp_path / OLD / "README.md").write_text(f"---\nconfigs: {configs}\n---\n")
    for options, first in (({"name": "sample"}, 10), ({"data_files": "*2.parquet"}, 20)):
        assert (
            sorted(texts_of(open_web(path="acme/web", **options).sequences(0, 6)))
            == texts[first + 4 : first + 10]
        )


def test_the_next_step_is_prefetched(open_web, tmp_path):
    write_documents(tmp_path / OLD, 2, 100)
    data, expected = open_web(), open_web().sequences(35, 35)
    data.sequences(0, 35)
    reader = data.streams["web"]._readers["a"]
    reader._thread.join()
    with mock.patch.object(reader, "_seek", side_effect=AssertionError):
        assert torch.equal(data.sequences(35, 35), expected)
    assert min(reader._loaded.copy()) == 30, "used blocks must be freed"


@pytest.mark.parametrize("ending", ["parquet", "jsonl.gz"])
def test_a_bucket_that_fails_during_reads(open_web, tmp_path, monkeypatch, caplog, ending):
    write_documents(tmp_path / OLD, 2, 300, ending)
    monkeypatch.setattr("moe_fragment.data.formats._BATCH_ROWS", 128)  # failures also occur within a file
    bucket, url = fsspec.filesystem("memory"), f"memory://{tmp_path.name}"
    bucket.put(str(tmp_path / OLD), url, recursive=True)
    local = open_web()
    expected = local.sequences(0, 596)
    data = open_web(path="parquet" if ending == "parquet" else "json", data_files=f"{url}/*.{ending}")
    assert data.fingerprint == local.fingerprint
    stream, calls = data.streams["web"], itertools.count()
    batches = stream.files._batches

    def flaky(file, row):
        for batch in batches(file, row):
            if next(calls) in (2, 3, 7):
                raise ConnectionResetError("reset")
            yield batch

    monkeypatch.setattr(stream.files, "_batches", flaky)
    assert torch.equal(data.sequences(0, 596), expected)
    assert caplog.text.count("(reset); retrying") == 3

    stream.close()
    bucket.rm(url, recursive=True)
    monkeypatch.setattr(retries, "_RETRY_S", 0.0)
    with pytest.raises(ConfigError, match=r"web: memory://.*train-00.* cannot be read at row"):
        data.sequences(5000, 1)
    bucket.put(str(tmp_path / OLD), url, recursive=True)
    assert torch.equal(data.sequences(300, 20), expected[300:320])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"text_column": "body"}, "text_column: .* no text under 'body'"),
        ({"split": "test"}, "no split 'test', only train"),
        ({"split": "train[:1%]"}, "one whole split"),
        ({"format": "messages"}, "only plain text"),
        ({"data_files": "chat.jsonl"}, "only plain text .* 'messages'"),
        ({"data_files": "broken.parquet"}, "broken.parquet cannot be read"),
        ({"data_files": "none.*"}, "cannot be loaded"),
        ({"data_files": []}, "expected a glob"),
        ({"revision": "v1"}, "revision: .* not a hub repository"),
        ({"revision": "v1", "path": "acme/web"}, "cannot be loaded"),
        ({"data": {"eval_fraction": 0.1}}, "no effect on streamed"),
        ({"data": {"eval_sequences": 6}}, "too little text"),
        ({"clusters": "abc"}, "too little text"),
    ],
)
def test_bad_input(open_web, tmp_path, options, message):
    write_documents(tmp_path / OLD, 1, 6)
    write_jsonl(tmp_path / OLD / "chat.jsonl", conversations(3))
    (tmp_path / OLD / "broken.parquet").write_text("not a table")
    with pytest.raises(ValueError, match=message):
        open_web(**options).sequences(0, 1)


def test_credentials_reach_neither_messages_nor_fingerprints(open_web, tmp_path, monkeypatch):
    write_documents(tmp_path / OLD, 1, 20)
    stream, url = (
        open_web().streams["web"].files,
        "https://me:secret@localhost/a.parquet?X-Signature=secret/1",
    )
    stream.urls[0] = url
    monkeypatch.setattr(files, "xopen", mock.Mock(side_effect=PermissionError(f"403 for '{url}'")))
    with pytest.raises(ConfigError, match=r"https://localhost/a\.parquet cannot be read.*403") as raised:
        next(stream.texts(0, 0))
    assert "secret" not in str(raised.value)
    monkeypatch.setattr(files, "xgetsize", lambda _: 7)
    assert files._identity(url) == ("a.parquet", 7)


def test_prepared_shards_are_not_streamed(open_web, tmp_path):
    (report,) = prepare_data(load(recipe_for(tmp_path)), workers=1, out=tmp_path / "shards")
    with pytest.raises(ConfigError, match="already tokenized"):
        open_web(path=report["overrides"]["data.domains.text.files"])


def test_recipes_that_stream(tmp_path, hub):
    write_documents(tmp_path / OLD, 2, 100)
    recipe = recipe_for(tmp_path)
    recorded = load(recipe).facts()["recipe data.domains"]["text"]
    assert not recorded.keys() & {"streaming", "revision", "data_files"}, (
        "data.json of stored runs must still match"
    )
    recipe["data"]["domains"] = {"web": {"source": "hub", "path": "acme/web", "streaming": True}}
    assert "streamed from 2 file" in preview(load(recipe))["domains"][0]["summary"]
    web = recipe["data"]["domains"]["web"]
    with mock.patch.dict(web, text_column="body"), pytest.raises(ConfigError, match="no text under 'body'"):
        preview(load(recipe))
    assert [report["status"] for report in prepare_data(load(recipe), workers=1)] == ["skipped"]
    with pytest.raises(ConfigError, match=r"adds bob.*web is streamed"):
        check_change(load(recipe), ["ada"])
    recipe["train"]["epochs"] = recipe["train"].pop("steps")
    with pytest.raises(ConfigError, match=r"train\.epochs: .*web is streamed"):
        load(recipe)


@pytest.mark.parametrize("streaming", [False, True])
def test_relative_data_files_are_found_beside_the_recipe(tmp_path, streaming):
    texts, recipe = write_documents(tmp_path / "corpus", 2, 60), recipe_for(tmp_path)
    web = {"source": "hub", "path": "parquet", "data_files": "corpus/*.parquet", "streaming": streaming}
    recipe["data"]["domains"] = {"web": web}
    (tmp_path / "recipe.yaml").write_text(json.dumps(recipe))
    assert set(texts_of(open_data(Recipe.load(tmp_path / "recipe.yaml"), "ada").evaluation())) < set(texts)


@pytest.mark.parametrize(
    ("name", "content", "options"),
    [
        ("a.csv", b"Export\n\nid;text\n1;007\n2;NA\n", ""),
        ("a.tsv", "id\ttext\n1\t007\n2\tNA\n".encode("utf-16"), ""),
        ("a.jsonl", b'# export\n{"text": "007", "id": 1}\n{"text": "NA", "id": []}\n', ""),
        ("a.txt", b"\xef\xbb\xbf007\r\nNA\r\n", ""),
        ("a.json", b'{"x": [{"text": "no"}], "y": [{"text": "007"}, {"text": "NA"}]}', ", field: y"),
    ],
    ids=["title", "utf-16", "comment", "byte-order-mark", "card-option"],
)
def test_streamed_texts_are_read_unchanged(open_web, tmp_path, name, content, options):
    (tmp_path / OLD).mkdir()
    (tmp_path / OLD / name).write_bytes(content)
    card = f"---\nconfigs: [{{config_name: default, data_files: {name}{options}}}]\n---\n"
    (tmp_path / OLD / "README.md").write_text(card)
    data = open_web(data={"sequence_length": 2, "eval_sequences": 1})
    assert [*data.streams["web"].files.texts(0, 0)] == ["007", "NA"]


@pytest.mark.slow
@pytest.mark.usefixtures("exact_downloads")
@pytest.mark.parametrize(("path", "ending"), [("parquet", "parquet"), ("json", "jsonl.gz")])
def test_an_s3_bucket_gives_the_sequences_of_local_files(
    open_web, tmp_path, monkeypatch, caplog, path, ending
):
    write_documents(tmp_path / OLD, 3, 60, ending)
    options = {"path": path, "data_files": f"s3://{BUCKET}/web/**/*.{ending}"}
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")  # Otherwise boto3 hides the failure by retrying.
    with s3(monkeypatch.setenv) as server:
        for file in (tmp_path / OLD).iterdir():
            boto3.client("s3").upload_file(file, BUCKET, f"web/en/{file.name}")
        try:
            for streaming in (False, True):
                local, remote = open_web(streaming=streaming), open_web(**options, streaming=streaming)
                assert remote.fingerprint == local.fingerprint
                assert torch.equal(remote.sequences(0, 200), local.sequences(0, 200))
            errors = iter(["ExpiredToken"])
            server.error_for = lambda request: next(errors, None) if "HTTP_RANGE" in request else None
            assert torch.equal(remote.sequences(200, 200), local.sequences(200, 200))
            assert "retrying" in caplog.text
            server.error_for = lambda _: "AccessDenied"
            with pytest.raises(ConfigError, match="this host's access"):
                remote.sequences(900, 1)
        finally:
            fsspec.get_filesystem_class("s3").clear_instance_cache()  # Its clients are bound to this server.


def test_text_that_ends_in_eos_holds_out_the_rows_of_earlier_releases(open_web, tmp_path):
    (tmp_path / OLD).mkdir(exist_ok=True)
    write_jsonl(tmp_path / OLD / "train.jsonl", [{"text": "ab<end>"}] * 100)
    tokenizer = make_tokenizer()
    data = open_web(tokenizer=tokenizer, data={"tokenizer": "test"})
    # With two EOS, 17 documents filled the four held-out sequences of 17 tokens.
    settings = data.streams["web"].settings
    assert settings["the held-out rows (data.eval_sequences or eval_files)"] == [0, 17]
    for sequences in (data.evaluation(), data.sequences(0, 2)):
        assert "<end>ab<end>" in tokenizer.decode(sequences[0])
        assert "<end><end>" not in tokenizer.decode(sequences[0])
