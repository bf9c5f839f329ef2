"""The small update of `init`'s DPO recipe survives an export to bf16, and the reported losses are those of the margin.

Run with `-rP` to see the figures of docs/how-to/export.md.
"""

import json
import shlex

import pytest
import torch
import yaml
from peft import PeftModel
from typer.testing import CliRunner

from moe_fragment.cli import app
from moe_fragment.commands.export import export_command
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.export import export
from moe_fragment.observe import RunLog
from tests.fleet.train.test_dpo import make_pairs
from tests.train.published import load_plain, publish, tensors_of
from tests.train.runs import recipe_for, train

pytestmark = pytest.mark.slow
PAIRS = make_pairs(80, "text")


def invoke(*words):
    result = CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


def train_as_init_suggests(fleets, home):
    """Train for 36 steps on a bf16 base of width 2,048, with the model section and the learning rate of `init`."""
    sizes = {"hidden_size": 2048, "head_dim": 16, "num_experts": 6, "moe_intermediate_size": 32}
    base = publish(home / "base", dtype=torch.bfloat16, initializer_range=0.02, **sizes)
    (home / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in PAIRS))
    invoke("init", home / "align", "--model", base, "--data", home / "pairs.jsonl")
    written = yaml.safe_load((home / "align" / "recipe.yaml").read_text())
    recipe = recipe_for(home, steps=36, learning_rate=written["train"]["learning_rate"])
    recipe["model"] = written["model"]
    domain = {"source": "files", "files": str(home / "pairs.jsonl"), "format": "preference"}
    recipe["data"] |= {"domains": {"pairs": domain}, "tokenizer": str(base)}
    fleets(2, 1).run(train, recipe)


@torch.no_grad()
def preference(model):
    """Return the mean difference between the log-probabilities of the chosen and the rejected answers."""
    tokenizer = byte_tokenizer()
    means = []
    for side in ("chosen", "rejected"):
        texts = [row["prompt"] + row[side] + tokenizer.eos_token for row in PAIRS[:32]]
        batch = tokenizer(
            texts, padding=True, padding_side="right", add_special_tokens=False, return_tensors="pt"
        )
        logits = model(**batch, use_cache=False).logits[:, :-1]
        log_probs = logits.log_softmax(-1).gather(-1, batch.input_ids[:, 1:, None])[..., 0]
        # The prompts are equal on both sides, so their terms cancel.
        means.append((log_probs * batch.attention_mask[:, 1:]).sum(1).mean())
    return float(means[0] - means[1])


def test_dpo_margin_survives_the_suggested_export(fleets, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    train_as_init_suggests(fleets, tmp_path)
    initial = preference(load_plain(tmp_path / "base"))
    exact = export("run", "exact")
    margin = preference(load_plain(exact.path)) - initial
    assert margin > 0.1

    def remaining(model):
        return (preference(model) - initial) / margin

    printed = invoke(*shlex.split(export_command("run"))[1:])
    suggested = tmp_path / "exports" / "run"
    assert {tensor.dtype for tensor in tensors_of(suggested).values()} == {torch.bfloat16}
    stochastic = remaining(load_plain(suggested))
    assert stochastic == pytest.approx(1, abs=0.03)
    assert "warning" not in printed.stderr
    assert "precision: rounded stochastically to bfloat16" in printed.stdout

    (stage,) = json.loads((suggested / "training_stages.json").read_text())
    evaluation = RunLog("run").evaluations.iloc[-1]
    assert (stage["objective"], stage["samples"], evaluation["step"]) == ("dpo", 36 * 5, 36)
    card = (suggested / "README.md").read_text()
    assert f"| 36 | 180 | loss {evaluation['loss']:.4f}, " in card
    assert "| 1 | pairs | 76 pairs | 4 |" in card
    assert str(tmp_path) not in card

    predicted = exact.fidelity.kept_in["bfloat16"]
    nearest = load_plain(exact.path)
    for parameter in nearest.parameters():
        parameter.data = parameter.data.bfloat16().float()
    measured = remaining(nearest)
    print(f"{margin=:.3f}, {stochastic=:.3f}, nearest: {measured=:.3f}, {predicted=:.3f}")
    assert measured < 0.95
    assert predicted == pytest.approx(measured, abs=0.05)
    assert any(f"{predicted:.0%} in bfloat16" in warning for warning in exact.warnings)
    assert exact.serving[0].commands == ["vllm serve exact --dtype float32"]

    adapter = export("run", "adapter", adapter=True, dtype=torch.bfloat16)
    assert adapter.fidelity.kept == pytest.approx(1, abs=0.01)
    assert remaining(PeftModel.from_pretrained(load_plain(tmp_path / "base"), "adapter")) == pytest.approx(
        1, abs=0.01
    )
    assert adapter.fidelity.lossy_casts == ["bfloat16"]
    assert "load the base in float32" in adapter.warnings[0]
