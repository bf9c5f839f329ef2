"""The model card and `training_stages.json` describe every stage, and can be published as they are."""

import json
import shlex
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from huggingface_hub import ModelCard
from huggingface_hub.utils import validate_repo_id
from markdown_it import MarkdownIt

from moe_fragment.catalog.evaluation import Evaluation
from moe_fragment.checkpoint.format import AdapterRecord, Checkpoint, checkpoint_path, save
from moe_fragment.export import export
from moe_fragment.export.publishing import number_clusters, redact, upload_command
from moe_fragment.export.stage_tables import describe_objective
from moe_fragment.export.stages import Stage, StageDataset, parse_stages, write_stages
from moe_fragment.settings.data_record import DataRecord, DatasetSummary
from tests.export import test_outage
from tests.train.published import finetune, offline_hub, publish

HOME = Path()
BASE = Path("base")
RUN = Path("run")
OUT = Path("out")
REVISION = "a" * 40


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def edit_base_record(evaluation=None, **fields):
    checkpoint = Checkpoint(checkpoint_path(RUN / "ada", 1))
    manifest = replace(
        checkpoint.manifest,
        base=replace(checkpoint.manifest.base, **fields),
        objective="dpo",
        evaluation=evaluation,
    )
    tensors = {key: value.clone() for key, value in checkpoint.tensors("weight").items()}
    shutil.rmtree(checkpoint.path)
    save(RUN / "ada", manifest, tensors, rank=0, gather=lambda value: [value], keep=1)


def stages_of(path):
    return json.loads((path / "training_stages.json").read_text())


def files_with(text, path):
    return {file.name for file in path.rglob("*") if file.is_file() and text.encode() in file.read_bytes()}


def test_base_and_datasets_are_named_as_on_the_hub(tmp_path, monkeypatch):
    offline_hub(tmp_path, publish(BASE), monkeypatch)(REVISION)
    finetune(HOME, BASE, lora={"r": 2})
    edit_base_record(initial_adapter=AdapterRecord(str(tmp_path / "first"), None, "0"))
    for cluster, name, hub_id in (("ada", "pairs", "lab/pairs"), ("bob", "own", None)):
        (RUN / cluster).mkdir(exist_ok=True)
        DataRecord(
            datasets={name: DatasetSummary(hub_id=hub_id, examples=1200, held_out=60, evaluated=8)}
        ).write(RUN / cluster)
    local = export(RUN, "local", adapter=True)
    assert files_with(str(tmp_path), local.path) == {"adapter_config.json"}
    assert "--base" in local.before_upload
    assert ModelCard.load(local.path / "README.md").data.base_model is None

    assert export(RUN, OUT, adapter=True, base="lab/tiny").before_upload == ""
    assert files_with(str(tmp_path), OUT) == set()
    card = ModelCard.load(OUT / "README.md")
    assert (card.data.base_model, card.data.datasets) == ("lab/tiny", ["lab/pairs"])
    assert card.data.tags == ["moe", "moe_fragment", "dpo", "lora"]
    assert "| 1 | unknown | LoRA | another tool |" in card.text
    assert "| 2 | DPO | LoRA | moe_fragment" in card.text
    assert "| 2 | own | 1,200 pairs | 60 (8 evaluated) |" in card.text
    assert "    hf upload out . . --private" in card.text
    assert [(stage["step"], stage.get("base_revision")) for stage in stages_of(OUT)] == [
        (0, None),
        (1, REVISION),
    ]


@pytest.mark.parametrize("loss", [0.6931, 0.7025])
def test_a_dpo_step_that_is_worse_than_its_start_is_reported(loss):
    finetune(HOME, publish(BASE), lora={"r": 2})
    edit_base_record(Evaluation(step=1, value=loss), earlier_stages=[{"objective": "sft"}])
    exported = export(RUN, OUT, adapter=True, serving=False)
    card = (OUT / "README.md").read_text()
    warning = (
        "Step 1 is worse than the model that the run started from (validation loss 0.7025 against 0.6931)."
    )
    assert (warning in exported.warnings) == (warning in card) == (loss > 0.7)
    assert ", after supervised fine-tuning." in card


def test_earlier_stages_stay_text_and_lose_their_paths():
    finetune(HOME, publish(BASE), lora={"r": 2})
    markup = "<script>x</script> | [a](b) ![c](d)\n# `e`"
    first = {
        "step": 5,
        "objective": markup,
        "trainer": "copied from s3://private/run to '/home/a b/c' on node7:2222",
        "datasets": [{"name": "/data/private.jsonl", "examples": 3}],
        "settings": {"files": ["~/private", {"host": "10.1.2.3"}], "limit": float("inf")},
        "output_dir": "/home/private",
    }
    edit_base_record(
        earlier_stages=[first, {"step": "many"}, {"datasets": [{"name": "a", "hub_id": "/private"}]}]
    )
    exported = export(RUN, OUT)
    assert [warning.split()[1] for warning in exported.warnings] == ["2", "3"]
    for secret in ("private/", "/private", "/home", "node7", "10.1.2.3"):
        assert not files_with(secret, OUT) & {"README.md", "training_stages.json"}, secret
    html = MarkdownIt().enable("table").render(ModelCard.load(OUT / "README.md").text)
    assert "<td>&lt;SCRIPT&gt;X&lt;/SCRIPT&gt; | [A](B) ![C](D) # `E`</td>" in html
    stages = stages_of(OUT)
    assert [stage["step"] for stage in stages] == [5, 0, 0, 1]
    write_stages(parse_stages(stages)[0], HOME)
    assert stages_of(HOME) == stages, "a later stage must keep the entries as they are"


def test_missing_base_is_not_located_in_the_card(tmp_path):
    finetune(HOME, publish(Path("a private base")))
    shutil.rmtree("a private base")
    assert str(tmp_path) in export(RUN, OUT).left_out[0]
    assert files_with(str(tmp_path), OUT) == set()
    assert "that only the base has" in (OUT / "README.md").read_text()


def test_warnings_number_the_clusters():
    test_outage.write_run()
    assert "cluster beta" in export(test_outage.RUN, OUT).warnings[0]
    card = (OUT / "README.md").read_text()
    assert "The experts of cluster #2 are from step 100" in card
    assert "beta" not in card
    text = "Cluster a holds a copy, and gpu-1.lab does not"
    assert number_clusters(text, ["gpu-1.lab", "a"]) == "Cluster #2 holds a copy, and #1 does not"


@pytest.mark.parametrize(
    "text", ["original/, a.gguf", "lab/tiny", "1 / 2 of q_proj.weight", "step 12: loss 0.2.0"]
)
def test_ordinary_text_is_not_redacted(text):
    assert redact(text) == text


@pytest.mark.parametrize("name", ["-my $model", "a--b..c.git", "模型", "x" * 120])
def test_upload_command_names_a_valid_repository(name):
    _, _, repository, path, *_ = shlex.split(upload_command(Path(name)))
    validate_repo_id(repository)
    assert Path(path) == Path(name)
    assert not path.startswith("-")


@pytest.mark.parametrize(
    ("dataset", "expected"),
    [
        ({"sequences": 9, "held_out": 1}, "next-token prediction"),
        ({}, "next-token prediction"),
        ({"examples": 9, "sequences": 9, "held_out": 1}, "supervised fine-tuning"),
        ({"sequences": 9}, "supervised fine-tuning"),
    ],
    ids=["text", "stream", "chats", "earlier release"],
)
def test_continued_pretraining_is_not_called_supervised(dataset: dict[str, int], expected: str) -> None:
    stage = Stage(objective="sft", method="full fine-tuning", datasets=[StageDataset(name="a", **dataset)])
    assert describe_objective(stage) == expected
