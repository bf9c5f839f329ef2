"""`moe-fragment plan` as a person types it: the table, the JSON, what is written, what is refused."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.planning.query import PlanQuery

CLUSTER = {
    "accelerator": "h100",
    "ranks_per_node": 8,
    "bandwidth": "400 Gbit/s",
    "usd_per_hour": 2.5,
    "interruptions_per_hour": 0.01,
}
FLEET = {
    "clusters": [
        {"name": "oregon", "hosts": [{"host": "oregon-1", "slots": 8}], **CLUSTER},
        {"name": "dublin", "hosts": [{"host": "dublin-1", "slots": 8}], **CLUSTER},
    ],
    "links": [
        {"between": ["oregon", "dublin"], "bandwidth": "5 Gbit/s", "rtt": "130 ms", "usd_per_gb": 0.02}
    ],
}
ASKED = ["--model", "OLMOE.json", "--batch", "512", "--sequence-length", "4096"]
MODEL = {
    "model_type": "olmoe",
    "hidden_size": 2048,
    "num_hidden_layers": 16,
    "num_attention_heads": 16,
    "num_key_value_heads": 16,
    "intermediate_size": 1024,
    "num_experts": 64,
    "num_experts_per_tok": 8,
    "vocab_size": 50304,
}


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with a fleet and a model in it, and a wide terminal."""
    (tmp_path / "fleet.yaml").write_text(yaml.safe_dump(FLEET))
    (tmp_path / "OLMOE.json").write_text(json.dumps(MODEL))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "160")
    return tmp_path


@pytest.fixture
def ask(home: Path, plan_command: Any) -> Any:
    """The command, there."""
    return plan_command


def test_table_and_reasons(ask: Any) -> None:
    code, out, _ = ask(*ASKED, "--topology", "fleet.yaml", "--tokens", "1e11", "--explain", "--streams", "4")
    assert code == 0
    for expected in (
        "Plans, fastest first",
        "one cluster on",
        "tokens travel",
        "Do not send tokens between clusters",
        "100,000,000,000 tokens take",
        "A cluster is lost every",
        "Where the figures are from",
        "oregon to dublin",
        "6.919 billion parameters",  # OLMoE-1B-7B
        "Loss penalty",
    ):
        assert expected in out


def test_narrow_terminals_keep_every_word(ask: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    _, out, _ = ask(*ASKED, "--topology", "fleet.yaml")
    assert "useful/s" in out
    assert "dublin" in out
    assert max(map(len, out.splitlines())) <= 80


def test_json_has_what_was_promised(ask: Any) -> None:
    code, out, err = ask(*ASKED, "--topology", "fleet.yaml", "--json")
    assert code == 0
    assert err == ""
    found = json.loads(out)
    assert found["strategies"][0] == found["best"]
    for row in found["strategies"]:
        assert {
            "name",
            "placement",
            "sync",
            "step_s",
            "compute_utilisation",
            "wan_bytes_per_step",
            "memory_bytes",
            "usd_per_billion_tokens",
            "fits",
            "why",
        } <= set(row)
        assert row["wan_bytes_per_step"] == pytest.approx(sum(row["wan_bytes_by_link"].values()))
    assert found["launch"]["launch_cannot"] == []
    assert found["notes"]
    assert found["advice"]


def test_a_dense_model_on_one_cluster_within_limits(ask: Any, home: Path) -> None:
    (home / "fleet.yaml").write_text(yaml.safe_dump({"clusters": FLEET["clusters"][:1]}))
    asked = [*ASKED[2:], "--model", "olmo-2-7b", "--topology", "fleet.yaml", "--tokens", "1e10"]
    code, out, err = ask(*asked, "--deadline", "3 days", "--budget", "2000", "--recompute", "--json")
    assert code == 0, err
    found = json.loads(out)
    assert found["launch"] == found["best"]
    assert (found["best"]["inside"]["recompute"], found["best"]["rates"]) == (True, {"oregon": "peer"})
    assert found["advice"][0].startswith("Within 3 d and 2,000 USD: 1e+10 useful tokens take ")
    out = ask(*asked, "--deadline", "1 h", "--dtype", "fp8")[1]
    assert "No plan stays within 1 h" in out
    assert "one cluster (over the limit)" in out
    assert "Plans with fp8 are predictions only: launch does not train so." in out


def test_trace_opens(ask: Any, home: Path) -> None:
    ask(*ASKED, "--topology", "fleet.yaml", "--together", "--exchange", "tokens", "--trace", "trace.json")
    events = json.loads((home / "trace.json").read_text())["traceEvents"]
    assert {"forward 0", "dispatch", "combine"} <= {event["name"] for event in events}


def test_a_cluster_that_cannot_compute_in_the_number_format_is_left_out(ask: Any, home: Path) -> None:
    old = {**CLUSTER, "name": "basement", "hosts": [{"host": "b", "slots": 8}], "accelerator": "v100"}
    links = [
        {"between": [name, "basement"], "bandwidth": "5 Gbit/s", "rtt": "20 ms"}
        for name in ("oregon", "dublin")
    ]
    (home / "fleet.yaml").write_text(
        yaml.safe_dump({"clusters": [*FLEET["clusters"], old], "links": [*FLEET["links"], *links]})
    )
    asked = [*ASKED, "--topology", "fleet.yaml", "--json"]
    _, out, _ = ask(*asked)
    found = json.loads(out)
    assert "Leave out basement: V100-SXM2-16 has no bf16 arithmetic" in found["advice"]
    assert not any("basement" in row["clusters"] for row in found["strategies"])
    code, _, err = ask(*asked, "--together")
    assert code == 2
    assert "cluster 'basement' has no bf16 arithmetic" in err
    code, out, err = ask(*asked, "--dtype", "fp16")
    assert code == 0, err
    assert not any("arithmetic" in sentence for sentence in json.loads(out)["advice"])


def test_a_small_old_cluster_limits_nobodys_streams(ask: Any, home: Path) -> None:
    """Its one rank leaves one rail, and one window of TCP per round trip, to those who train with it."""
    old = {"name": "old", "processes": 1, "accelerator": "a100", "usd_per_hour": 1}
    links = [
        {"between": [name, "old"], "bandwidth": "1 Gbit/s", "rtt": "90 ms"} for name in ("oregon", "dublin")
    ]
    both = ask(*ASKED, "--topology", "fleet.yaml", "--json")[1]
    (home / "fleet.yaml").write_text(
        yaml.safe_dump({"clusters": [*FLEET["clusters"], old], "links": [*FLEET["links"], *links]})
    )
    with_old = json.loads(ask(*ASKED, "--topology", "fleet.yaml", "--json")[1])
    assert with_old["best"] == json.loads(both)["best"]
    assert any(sentence.startswith("Leave out old") for sentence in with_old["advice"])
    assert any("without the clusters that are left out" in note for note in with_old["notes"])


def test_of_a_good_cluster_and_an_old_one_the_good_one_is_planned(ask: Any, home: Path) -> None:
    old = {**FLEET["clusters"][1], "accelerator": "v100"}  # type: ignore[dict-item]
    (home / "fleet.yaml").write_text(yaml.safe_dump(FLEET | {"clusters": [FLEET["clusters"][0], old]}))
    code, out, err = ask(*ASKED, "--topology", "fleet.yaml", "--json")
    assert code == 0, err
    found = json.loads(out)
    assert found["best"]["clusters"] == ["oregon"]
    assert "Leave out dublin: V100-SXM2-16 has no bf16 arithmetic" in found["advice"]
    assert ask(*ASKED, "--topology", "fleet.yaml")[0] == 0


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (
            ["--batch", "8", "--sequence-length", "128", "--topology", "fleet.yaml"],
            "--model: required without a recipe",
        ),
        (
            ["--model", "OLMOE.json", "--batch", "8", "--topology", "fleet.yaml"],
            "--sequence-length: required",
        ),
        (ASKED, "--topology: required without a recipe"),
        ([*ASKED, "--topology", "none.yaml"], "none.yaml"),
        ([*ASKED[2:], "--model", "GPT-9", "--topology", "fleet.yaml"], "expected a model of the catalogue"),
        ([*ASKED[2:], "--model", "none.json", "--topology", "fleet.yaml"], "none.json"),
        ([*ASKED, "--topology", "fleet.yaml", "--strategy", "hope"], "--strategy: expected one of allreduce"),
        ([*ASKED, "--topology", "fleet.yaml", "--exchange", "outputs"], "--exchange: outputs is not offered"),
        ([*ASKED, "--topology", "fleet.yaml", "--token-rows", "few"], "rows: expected"),
        ([*ASKED, "--topology", "fleet.yaml", "--exchange", "all"], "--exchange: expected one of tokens"),
        ([*ASKED, "--topology", "fleet.yaml", "--tokens", "nan"], "tokens"),
        ([*ASKED, "--topology", "fleet.yaml", "--tokens", "-1"], "tokens"),
        ([*ASKED, "--topology", "fleet.yaml", "--batch", "0"], "batch"),
        ([*ASKED, "--topology", "fleet.yaml", "--mfu", "1.5"], "mfu: expected more than 0 and at most 1"),
        ([*ASKED, "--topology", "fleet.yaml", "--write", "x.yaml"], "--write: needs a RECIPE"),
        (
            [*ASKED, "--topology", "fleet.yaml", "--budget", "100"],
            "tokens: required with a budget or a deadline",
        ),
        (
            [*ASKED, "--topology", "fleet.yaml", "--tokens", "1e9", "--budget", "0"],
            "budget_usd: expected more than 0",
        ),
        ([*ASKED, "--topology", "fleet.yaml", "--deadline", "30"], "--deadline: expected a duration"),
        (["none.yaml"], "none.yaml"),
    ],
)
def test_what_is_wrong_is_named(ask: Any, words: list[str], sentence: str) -> None:
    code, out, err = ask(*words)
    assert code == 2
    assert out == ""
    assert sentence in err
    assert "Traceback" not in err


def test_where_a_recipe_cannot_be_written_is_said_before_the_search(
    ask: Any, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def search(*_: object, **__: object) -> None:
        raise AssertionError("searched")

    monkeypatch.setattr(PlanQuery, "plan", search)
    monkeypatch.setenv("HOME", str(home))
    (home / "there.yaml").write_text("")
    for path, sentence in (
        ("there.yaml", "there.yaml: exists already, expected the name of a new file"),
        ("~/there.yaml", f"{home}/there.yaml: exists already, expected the name of a new file"),
        ("none/new.yaml", "none/new.yaml: cannot be written, none is no directory"),
    ):
        assert ask("demo", "--write", path) == (2, "", f"moe-fragment: {sentence}\n")


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"links": [{"between": ["oregon", "dublin"], "bandwidth": "0 Gbit/s", "rtt": "1 ms"}]}, "bandwidth"),
        ({"links": []}, "links"),
        ({"clusters": [{**c, "usd_per_hour": -1} for c in FLEET["clusters"]]}, "usd_per_hour"),  # type: ignore[dict-item]
        ({"clusters": [{**c, "usd_per_hour": float("nan")} for c in FLEET["clusters"]]}, "usd_per_hour"),  # type: ignore[dict-item]
        ({"clusters": [{**c, "memory": "2 GB"} for c in FLEET["clusters"]]}, "do not fit"),  # type: ignore[dict-item]
        ({"clusters": [{**c, "accelerator": "abacus"} for c in FLEET["clusters"]]}, "abacus"),  # type: ignore[dict-item]
        ({"clusters": [{**c, "accelerator": "v100"} for c in FLEET["clusters"]]}, "no bf16 arithmetic"),  # type: ignore[dict-item]
    ],
)
def test_fleets_that_make_no_sense_are_refused(
    ask: Any, home: Path, change: dict[str, Any], sentence: str
) -> None:
    (home / "fleet.yaml").write_text(yaml.safe_dump(FLEET | change))
    code, out, err = ask(*ASKED, "--topology", "fleet.yaml")
    assert code == 2
    assert out == ""
    assert sentence in err
