"""`init --model` accepts an earlier run or an adapter."""

import json
import shlex
import shutil
from pathlib import Path

import pytest
import torch

from moe_fragment.export import export
from moe_fragment.models.pretrained.adapter import StoredAdapter
from moe_fragment.remote_storage.record import SyncRecord
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import job_from_recipe
from tests.data.tables import write_rows
from tests.hub import serve_hub
from tests.train.published import checkpoint_with_noise, finetune, load_plain, logits, publish

PAIRS = [{"prompt": f"{index}?", "chosen": "yes", "rejected": "never"} for index in range(40)]
INIT = ("init", "align", "--data=rows.jsonl", "--cluster=cpu")


@pytest.fixture
def base(run, tmp_path):
    write_rows(Path(), PAIRS, "jsonl")
    return publish(tmp_path / "base", max_position_embeddings=256)


@pytest.mark.parametrize(
    "source", ["run", *(pytest.param(source, marks=pytest.mark.slow) for source in ("adapter", "full run"))]
)
def test_the_recipe_starts_from_the_trained_model(run, tmp_path, base, source):
    finetune(tmp_path, base, **({} if source == "full run" else {"lora": {"r": 3}}))
    merged = export("run", "merged").path
    if source == "adapter":
        export("run", "adapter", adapter=True)
    written = json.loads(run(*INIT, "--model", source.removeprefix("full "), "--json").out)
    recipe = Recipe.load("align")
    assert recipe.objective.name == "dpo"
    assert "as you asked" not in Path("align/recipe.yaml").read_text()
    if source == "full run":
        assert (recipe.model.pretrained, recipe.model.adapter) == (str(tmp_path / "align/initial"), None)
        assert written["lora_rank"] == 16
    else:
        assert recipe.model.pretrained == str(base)
        assert recipe.data.tokenizer == recipe.model.adapter
        assert written["lora_rank"] == 3
        assert job_from_recipe(recipe).dpo == "full"
    checkpoint_with_noise(recipe, noise=0.0)
    torch.testing.assert_close(
        logits(load_plain(export("runs/align", "out").path)), logits(load_plain(merged))
    )


@pytest.mark.slow
@pytest.mark.parametrize("has_tokenizer", [True, False])
def test_an_adapter_on_the_hub_is_continued(run, tmp_path, monkeypatch, has_tokenizer):
    write_rows(Path(), PAIRS, "jsonl")
    publish(tmp_path / "hub" / "base", max_position_embeddings=256)
    with serve_hub(tmp_path / "hub", tmp_path / "cache", monkeypatch):
        finetune(tmp_path, "lab/base", lora={"r": 3})
        merged = export("run", "merged").path
        adapter = export("run", "hub/tuned", adapter=True).path
        for path in () if has_tokenizer else adapter.glob("tokenizer*"):
            path.unlink()
        run(*INIT, "--model=lab/tuned")
        recipe = Recipe.load("align")
        assert (recipe.model.pretrained, recipe.model.adapter) == ("lab/base", "lab/tuned")
        assert recipe.data.tokenizer == ("lab/tuned" if has_tokenizer else "lab/base")
        checkpoint_with_noise(recipe, noise=0.0)
        continued = export("runs/align", "out").path
    torch.testing.assert_close(logits(load_plain(continued)), logits(load_plain(merged)))


@pytest.mark.slow
def test_a_stage_keeps_the_bucket_and_says_how_to_restore_its_adapter(run, tmp_path, base):
    finetune(tmp_path, base, lora={"r": 3})
    SyncRecord(address=str(tmp_path / "bucket" / "run")).write(Path("run/ada"))
    run(*INIT, "--model=run")
    recipe = Recipe.load("align")
    assert recipe.train.remote_storage == str(tmp_path / "bucket")
    assert f"# the export of step 1 of '{tmp_path}/run'" in Path("align/recipe.yaml").read_text()
    fingerprint = StoredAdapter(recipe.model.adapter).fingerprint
    shutil.rmtree("align/initial")
    with pytest.raises(ConfigError, match="write that again") as refusal:
        StoredAdapter(recipe.model.adapter)
    run(*shlex.split(str(refusal.value).split("`")[1].replace("RUN", "run").replace("STEP", "1"))[1:])
    assert StoredAdapter(recipe.model.adapter).fingerprint == fingerprint


@pytest.mark.slow
def test_a_refused_stage_leaves_no_files(run, tmp_path, base):
    finetune(tmp_path, base, lora={"r": 3})
    for arguments, message in (
        (("--model=run", "model.lora.r=8"), "but training continues model.adapter"),
        (("--model=run", "model.lora=null"), "export the merged model"),
        (("--model=run", "--step=7"), "step 7"),
        (("--model=run", "name=run", "out=."), "would have the same name"),
        (("--model=base", "--step=best"), "is not a run"),
    ):
        assert message in run(*INIT, *arguments, code=2).err
        assert not Path("align").exists()
    base.rename("moved")
    assert "model.pretrained=MODEL" in run(*INIT, "--model=run", code=2).err
    run(*INIT, "--model=run", f"model.pretrained={tmp_path / 'moved'}")
    assert "give the whole run directory" in run("init", "third", "--model=align", code=2).err
