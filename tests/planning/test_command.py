"""Tests the output and the errors of `moe-fragment plan`."""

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
ARGS = ["--model", "OLMOE.json", "--batch", "512", "--sequence-length", "4096"]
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
    """Change to a directory with a topology and a model configuration, and use a wide terminal."""
    (tmp_path / "fleet.yaml").write_text(yaml.safe_dump(FLEET))
    (tmp_path / "OLMOE.json").write_text(json.dumps(MODEL))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "160")
    return tmp_path


@pytest.fixture
def run_plan(home: Path, plan_command: Any) -> Any:
    """Return the `plan` runner, with `home` as the working directory."""
    return plan_command


def test_table_and_reasons(run_plan: Any) -> None:
    code, out, _ = run_plan(
        *ARGS, "--topology", "fleet.yaml", "--tokens", "1e11", "--explain", "--streams", "4"
    )
    assert code == 0
    for expected in (
        "Plans, fastest first",
        "oregon alone",
        "token dispatch",
        "Do not send tokens between clusters",
        "100,000,000,000 tokens take",
        "A cluster is lost every",
        "Sources",
        "oregon to dublin",
        "6.919 billion parameters",  # OLMoE-1B-7B
        "Loss penalty",
    ):
        assert expected in out


def test_recommendation_comes_first_then_one_line_per_plan(
    run_plan: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    _, out, _ = run_plan(*ARGS, "--topology", "fleet.yaml", "--verbose", "--explain")
    recommendation, table, *details = out.split("\n\n")
    assert recommendation.startswith("Recommended: ")
    assert "oregon, dublin" in recommendation
    ranks = [block.split()[1].rstrip(":") for block in details if block.startswith("Plan ")]
    _, header, *lines = table.splitlines()
    assert {"strategy", "useful/s", "loss"} <= set(header.split())
    assert len(ranks) >= 12
    assert [line.split()[0] for line in lines[: len(ranks)]] == ranks
    assert max(map(len, out.splitlines())) <= 80
    assert "\N{HORIZONTAL ELLIPSIS}" not in out


def test_old_and_standard_option_names_agree(run_plan: Any) -> None:
    common = [
        *ARGS,
        "--topology",
        "fleet.yaml",
        "--json",
        "--together",
        "--exchange=tokens",
        "--strategy=butterfly",
    ]
    standard = run_plan(*common, "--dispatch-quantization", "int8", "--traffic-budget", "50GB")
    assert standard[0] == 0
    assert standard == run_plan(*common, "--token-rows", "half", "--link-bytes", "50GB")


def test_json_has_the_documented_keys(run_plan: Any) -> None:
    code, out, err = run_plan(*ARGS, "--topology", "fleet.yaml", "--json")
    assert code == 0
    assert err == ""
    result = json.loads(out)
    assert result["strategies"][0] == result["best"]
    for row in result["strategies"]:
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
    assert result["launch"]["launch_cannot"] == []
    assert result["notes"]
    assert result["advice"]


def test_a_dense_model_on_one_cluster_within_limits(run_plan: Any, home: Path) -> None:
    (home / "fleet.yaml").write_text(yaml.safe_dump({"clusters": FLEET["clusters"][:1]}))
    args = [*ARGS[2:], "--model", "olmo-2-7b", "--topology", "fleet.yaml", "--tokens", "1e10"]
    code, out, err = run_plan(*args, "--deadline", "6 days", "--budget", "4000", "--recompute", "--json")
    assert code == 0, err
    result = json.loads(out)
    assert result["launch"] == result["best"]
    assert (result["best"]["inside"]["recompute"], result["best"]["rates"]) == (True, {"oregon": "peer"})
    assert result["advice"][0].startswith("Within 6 d and 4,000 USD: 1e+10 useful tokens take ")
    out = run_plan(*args, "--deadline", "1 h", "--dtype", "fp8")[1]
    assert "No plan stays within 1 h" in out
    assert out.startswith("Closest to the limits: one cluster")
    assert "\n!1  ZeRO-" in out
    assert "Plans with fp8 are predictions only: launch cannot run them." in out


def test_trace_opens(run_plan: Any, home: Path) -> None:
    run_plan(*ARGS, "--topology", "fleet.yaml", "--together", "--exchange", "tokens", "--trace", "trace.json")
    events = json.loads((home / "trace.json").read_text())["traceEvents"]
    assert {"forward 0", "dispatch", "combine"} <= {event["name"] for event in events}


@pytest.mark.slow
def test_cluster_without_the_dtype_is_excluded(run_plan: Any, home: Path) -> None:
    old = {**CLUSTER, "name": "basement", "hosts": [{"host": "b", "slots": 8}], "accelerator": "v100"}
    links = [
        {"between": [name, "basement"], "bandwidth": "5 Gbit/s", "rtt": "20 ms"}
        for name in ("oregon", "dublin")
    ]
    (home / "fleet.yaml").write_text(
        yaml.safe_dump({"clusters": [*FLEET["clusters"], old], "links": [*FLEET["links"], *links]})
    )
    args = [*ARGS, "--topology", "fleet.yaml", "--json"]
    _, out, _ = run_plan(*args)
    result = json.loads(out)
    assert "Leave out basement: V100-SXM2-16 has no bf16 arithmetic" in result["advice"]
    assert not any("basement" in row["clusters"] for row in result["strategies"])
    code, _, err = run_plan(*args, "--together")
    assert code == 2
    assert "cluster 'basement' has no bf16 arithmetic" in err
    code, out, err = run_plan(*args, "--dtype", "fp16")
    assert code == 0, err
    assert not any("arithmetic" in message for message in json.loads(out)["advice"])


@pytest.mark.slow
def test_excluded_cluster_does_not_limit_rails(run_plan: Any, home: Path) -> None:
    """A one-rank cluster limits only the plans that include it to a single rail."""
    old = {"name": "old", "processes": 1, "accelerator": "a100", "usd_per_hour": 1}
    links = [
        {"between": [name, "old"], "bandwidth": "1 Gbit/s", "rtt": "90 ms"} for name in ("oregon", "dublin")
    ]
    both = run_plan(*ARGS, "--topology", "fleet.yaml", "--json")[1]
    (home / "fleet.yaml").write_text(
        yaml.safe_dump({"clusters": [*FLEET["clusters"], old], "links": [*FLEET["links"], *links]})
    )
    with_old = json.loads(run_plan(*ARGS, "--topology", "fleet.yaml", "--json")[1])
    assert with_old["best"] == json.loads(both)["best"]
    assert any(message.startswith("Leave out old") for message in with_old["advice"])
    assert any("without the excluded clusters" in note for note in with_old["notes"])


@pytest.mark.slow
def test_single_remaining_cluster_is_planned(run_plan: Any, home: Path) -> None:
    old = {**FLEET["clusters"][1], "accelerator": "v100"}  # type: ignore[dict-item]
    (home / "fleet.yaml").write_text(yaml.safe_dump(FLEET | {"clusters": [FLEET["clusters"][0], old]}))
    code, out, err = run_plan(*ARGS, "--topology", "fleet.yaml", "--json")
    assert code == 0, err
    result = json.loads(out)
    assert result["best"]["clusters"] == ["oregon"]
    assert "Leave out dublin: V100-SXM2-16 has no bf16 arithmetic" in result["advice"]
    assert run_plan(*ARGS, "--topology", "fleet.yaml")[0] == 0


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            ["--batch", "8", "--sequence-length", "128", "--topology", "fleet.yaml"],
            "--model: required without a recipe",
        ),
        (
            ["--model", "OLMOE.json", "--batch", "8", "--topology", "fleet.yaml"],
            "--sequence-length: required",
        ),
        (ARGS, "--topology: required without a recipe"),
        ([*ARGS, "--topology", "none.yaml"], "none.yaml"),
        ([*ARGS[2:], "--model", "GPT-9", "--topology", "fleet.yaml"], "expected a model from the catalogue"),
        ([*ARGS[2:], "--model", "none.json", "--topology", "fleet.yaml"], "none.json"),
        ([*ARGS, "--topology", "fleet.yaml", "--strategy", "hope"], "--strategy: expected one of allreduce"),
        (
            [*ARGS, "--topology", "fleet.yaml", "--exchange", "outputs"],
            "--exchange: `outputs` is not supported",
        ),
        ([*ARGS, "--topology", "fleet.yaml", "--token-rows", "few"], "rows: expected"),
        ([*ARGS, "--topology", "fleet.yaml", "--exchange", "all"], "--exchange: expected one of tokens"),
        ([*ARGS, "--topology", "fleet.yaml", "--tokens", "nan"], "tokens"),
        ([*ARGS, "--topology", "fleet.yaml", "--tokens", "-1"], "tokens"),
        ([*ARGS, "--topology", "fleet.yaml", "--batch", "0"], "batch"),
        ([*ARGS, "--topology", "fleet.yaml", "--mfu", "1.5"], "mfu: expected more than 0 and at most 1"),
        ([*ARGS, "--topology", "fleet.yaml", "--write", "x.yaml"], "--write: needs a RECIPE"),
        (
            [*ARGS, "--topology", "fleet.yaml", "--budget", "100"],
            "tokens: required with a budget or deadline",
        ),
        (
            [*ARGS, "--topology", "fleet.yaml", "--tokens", "1e9", "--budget", "0"],
            "budget_usd: expected more than 0",
        ),
        ([*ARGS, "--topology", "fleet.yaml", "--deadline", "30"], "--deadline: expected a duration"),
        (["none.yaml"], "none.yaml"),
    ],
)
@pytest.mark.slow
def test_invalid_options_are_rejected(run_plan: Any, words: list[str], message: str) -> None:
    code, out, err = run_plan(*words)
    assert code == 2
    assert out == ""
    assert message in err
    assert "Traceback" not in err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--tokens", "1e12", "--budget", "1"], "No plan stays within"),
        (["--dtype", "fp8"], "launch cannot run them"),
    ],
)
def test_write_without_a_usable_plan_is_an_input_error(
    run_plan: Any, home: Path, words: list[str], message: str
) -> None:
    (home / "config.json").write_text(json.dumps(MODEL))
    job = ["--model", str(home), *ARGS[2:], "--topology", "fleet.yaml", "--strategy", "allreduce"]
    code, out, err = run_plan(*job, *words, "--write", "new.yaml")
    assert (code, out) == (2, "")
    assert message in err
    assert err.endswith("; no recipe was written\n")
    assert not (home / "new.yaml").exists()


@pytest.mark.slow
def test_output_path_is_checked_before_the_search(
    run_plan: Any, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def search(*_: object, **__: object) -> None:
        raise AssertionError("searched")

    monkeypatch.setattr(PlanQuery, "plan", search)
    monkeypatch.setenv("HOME", str(home))
    (home / "there.yaml").write_text("")
    for path, message in (
        ("there.yaml", "there.yaml: already exists; choose another file name"),
        ("~/there.yaml", f"{home}/there.yaml: already exists; choose another file name"),
        ("none/new.yaml", "none/new.yaml: none is not a directory; create it or choose another path"),
    ):
        assert run_plan("demo", "--write", path) == (2, "", f"moe-fragment: {message}\n")


@pytest.mark.parametrize(
    ("change", "message"),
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
@pytest.mark.slow
def test_invalid_topologies_are_rejected(
    run_plan: Any, home: Path, change: dict[str, Any], message: str
) -> None:
    (home / "fleet.yaml").write_text(yaml.safe_dump(FLEET | change))
    code, out, err = run_plan(*ARGS, "--topology", "fleet.yaml")
    assert code == 2
    assert out == ""
    assert message in err
