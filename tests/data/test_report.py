"""The dry run and the launch report what is not trained on, with a count and the first location."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from moe_fragment.data import examples, shard_writer
from moe_fragment.data.domains import open_domain
from moe_fragment.data.report import ContentReport
from moe_fragment.schema import ConfigError
from moe_fragment.train.data_agreement import data_notes, open_data
from moe_fragment.train.preflight.data_preview import data_errors, preview, print_preview
from tests.data.chats import make_tokenizer, turns, write_jsonl
from tests.data.hub import OLD, serve_hub, use_hub
from tests.data.prepared import documents, prepare, recipe_with
from tests.data.tables import files_config, write_rows


def launch_notes(recipe: Any) -> str:
    return "\n".join(note for _, note in data_notes(recipe, open_data(recipe, "ada")))


def test_findings_survive_the_cache_and_prepared_shards(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_writer, "_MIN_SHARD_BYTES", 2000)
    monkeypatch.setattr(examples, "_BATCH_EXAMPLES", 3)
    rows: list[Any] = [{"messages": turns("Q", "A"), "images": ["cat.png"] * (n % 4 == 3)} for n in range(40)]
    rows[25]["messages"][1]["reasoning_content"] = "hm"
    rows[39]["messages"][1]["content"] *= 200
    first = write_jsonl(tmp_path / "chats" / "a.jsonl", rows[:20])
    second = write_jsonl(tmp_path / "chats" / "b.jsonl", rows[20:])
    recipe = recipe_with(tmp_path, {"files": str(tmp_path / "chats")})
    print_preview(preview(recipe))
    prepared = recipe_with(tmp_path, prepare(recipe, tmp_path / "shards"))
    monkeypatch.delattr(examples.RowEncoder, "encode")
    for output in (capsys.readouterr().out, launch_notes(recipe), launch_notes(prepared)):
        assert f"media that it does not see (10 rows, first: {first} line 4)" in output
        assert f"the chat template drops reasoning (1 row, first: {second} line 6)" in output
        assert f"data.sequence_length are cut off (1 row, first: {second} line 20)" in output


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize(
    ("ending", "location"), [("jsonl", "line 1"), ("csv", "line 2"), ("parquet", "row 1")]
)
def test_columns_beside_plain_text_are_reported(
    ending: str, location: str, is_streamed: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder := tmp_path / "data").mkdir()
    path = write_rows(folder, [row | {"category": "card"} for row in documents(30)], ending)
    domain = (
        {"source": "hub", "path": str(folder), "streaming": True} if is_streamed else {"files": str(path)}
    )
    recipe = recipe_with(tmp_path, domain, eval_sequences=2)
    print_preview(preview(recipe))
    count = "30 rows of a sample" if is_streamed else "30 rows"
    for output in (capsys.readouterr().out, launch_notes(recipe), launch_notes(recipe)):
        assert f"the column 'category' is not used ({count}, first: {path} {location})" in output


def test_a_stream_logs_a_new_kind_once_when_it_reaches_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_jsonl(tmp_path / "data" / "a.jsonl", documents(30))
    later = write_jsonl(tmp_path / "data" / "b.jsonl", [{"text": "A"}, *[{"text": "B", "title": "T"}] * 2])
    domain = {"source": "hub", "path": str(tmp_path / "data"), "streaming": True}
    stream = open_data(recipe_with(tmp_path, domain, eval_sequences=2), "ada").streams["web"]
    stream.sequences("ada", 0, 1)
    stream.close()
    (message,) = caplog.messages
    assert message.endswith(f"the column 'title' is not used (1 row of a sample, first: {later} line 2)")


@pytest.mark.parametrize("ending", ["jsonl", "csv", "parquet"])
def test_the_dry_run_refuses_unknown_columns_with_a_fixed_step_count(ending: str, tmp_path: Path) -> None:
    (tmp_path / OLD).mkdir()
    path = write_rows(tmp_path / OLD, [{"english": "yes", "french": "oui"}], ending)
    recipe = recipe_with(tmp_path, {"files": str(path)})
    assert not recipe.train.epochs
    assert "data.columns" in data_errors(recipe, ["ada"])[0]
    with serve_hub(tmp_path) as hub, use_hub(hub.server_port, tmp_path / "hub"):
        for candidate in (recipe, recipe_with(tmp_path, {"source": "hub", "path": "acme/web"})):
            with pytest.raises(ConfigError, match=r"'english'.*data\.columns"):
                preview(candidate)


def test_text_that_ends_in_eos_gets_no_second_one(tmp_path: Path) -> None:
    tokenizer = make_tokenizer()
    path = write_rows(tmp_path, [{"text": text} for text in ("a<end>", "b<end>\n", "c")] * 3, "jsonl")
    domain = open_domain(files_config(path, tokenizer="test", sequence_length=5), "own", "only", 1, tokenizer)
    assert tokenizer.decode(domain.sequence(0)) == "a<end>b<end>c<end>"


def test_the_number_of_kinds_is_bounded() -> None:
    report = ContentReport()
    for line in range(1000):
        report.add([f"kind {line}"] * 2, f"line {line}")
    assert report.lines()[50:] == ["further kinds of content are not used (950 rows, first: line 50)"]
