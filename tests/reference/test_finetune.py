"""`moe-fragment launch finetune` on the reference model, and its exports in plain peft, transformers and lm-eval.

Set REFERENCE_HOME to a directory to keep the run; a later test run resumes or reuses it.
"""

import json
import os
import shutil
from pathlib import Path

import nbformat
import pytest
import yaml

from moe_fragment import RunLog
from moe_fragment.export import open_checkpoints
from tests.fleet.commands import Command, no_leaked_processes
from tests.notebooks.execute import HOME, execute, page
from tests.train.runs import ROOT

LIMIT_S = 2400
pytestmark = [pytest.mark.reference, pytest.mark.timeout(LIMIT_S)]

HELD_OUT = [
    json.loads(line)["messages"]
    for line in (ROOT / "recipes/data/helpdesk-eval.jsonl").read_text().splitlines()
]
GENERATE = """
import json, sys
sys.modules["moe_fragment"] = None  # importing it fails
from peft import AutoPeftModelForCausalLM
from transformers import AutoModelForCausalLM, AutoTokenizer
kind, path, messages = sys.argv[1:]
if kind == "adapter":
    model = AutoPeftModelForCausalLM.from_pretrained(path, dtype="float32").merge_and_unload()
else:
    model = AutoModelForCausalLM.from_pretrained(path, dtype="float32")
tokenizer = AutoTokenizer.from_pretrained(path)
prompt = tokenizer.apply_chat_template(json.loads(messages), add_generation_prompt=True, return_tensors="pt")
tokens = model.generate(**prompt, max_new_tokens=30)[0, prompt["input_ids"].shape[1] :]
print(json.dumps(tokenizer.decode(tokens)))
"""


def run(home, *words):
    with no_leaked_processes(home):
        command = Command(home, *words, cold=True)
        assert command.wait(LIMIT_S) == 0, command.output
    return command


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    path = Path(os.environ.get("REFERENCE_HOME") or tmp_path_factory.mktemp("finetune")).resolve()
    run(path, "moe-fragment", "launch", "finetune")
    return path


@pytest.fixture(scope="module")
def exports(home, tmp_path_factory):
    path = tmp_path_factory.mktemp("exports")
    run(home, "moe-fragment", "export", "runs/finetune", "--out", path / "adapter", "--adapter")
    run(home, "moe-fragment", "export", "runs/finetune", "--out", path / "merged", "--dtype", "auto")
    return path


def test_held_out_loss_falls(home):
    losses = RunLog(home / "runs/finetune").evaluations.groupby("step")["loss"].mean()
    assert losses.iloc[-1] < losses.iloc[0] / 2


def test_every_layer_is_trained_and_only_adapters_are_synced_and_saved(home):
    trunk = 24 * 8 * (2 * (1024 + 1024) + 2 * (1024 + 512))
    experts = 24 * 16 * 8 * ((1024 + 1024) + (512 + 1024))
    for checkpoint in open_checkpoints(home / "runs/finetune").values():
        sizes = checkpoint.manifest.sizes
        moved = [
            name
            for name in sizes
            if "lora_B#" in name and checkpoint.read("weight", name, 0, sizes[name]).any()
        ]
        assert {int(name.split(".")[2]) for name in moved} == set(range(24))
        saved = sum(file.stat().st_size for file in checkpoint.path.iterdir())
        assert saved == pytest.approx(12 * (trunk + experts), rel=0.05)
    sent = RunLog(home / "runs/finetune").wan.query("channel == 'trunk'")["sent_bytes"]
    assert sent.mean() == pytest.approx(4 * trunk, rel=0.05)


@pytest.mark.parametrize("kind", ["adapter", "merged"])
def test_export_gives_the_trained_answer_and_stops(exports, kind):
    *prompt, answer = HELD_OUT[0]
    generated = run(exports, "python", "-c", GENERATE, kind, exports / kind, json.dumps(prompt)).json
    assert generated == answer["content"] + "<|end_of_text|>"


def test_lm_eval_runs_a_local_task(exports, tmp_path):
    rows = [{"question": user["content"], "answer": answer["content"]} for _, user, answer in HELD_OUT]
    (tmp_path / "rows.json").write_text(json.dumps(rows))
    task = {
        "task": "helpdesk",
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": "rows.json"}},
        "test_split": "test",
        "output_type": "generate_until",
        "doc_to_text": "question",
        "doc_to_target": "answer",
        "generation_kwargs": {"until": [], "max_gen_toks": 24},
        "metric_list": [{"metric": "exact_match"}],
    }
    (tmp_path / "helpdesk.yaml").write_text(yaml.safe_dump(task))
    run(
        tmp_path,
        *("lm-eval", "--model", "hf", "--model_args", f"pretrained={exports / 'merged'},dtype=float32"),
        *("--device", "cpu", "--batch_size", len(rows), "--include_path", ".", "--tasks", "helpdesk"),
        *(
            "--apply_chat_template",
            "--system_instruction",
            HELD_OUT[0][0]["content"],
            "--output_path",
            "results",
        ),
    )
    (results,) = tmp_path.rglob("results_*.json")
    assert json.loads(results.read_text())["results"]["helpdesk"]["exact_match,none"] >= 0.7


def test_notebook_runs(home):
    """The notebook finds the finished run. Its last cell asserts its claims."""
    path = Path(shutil.copy(HOME / "6-bring-your-own-moe.ipynb", home))
    with no_leaked_processes(home):
        notebook = page(execute(path))
    nbformat.write(notebook, path)
    assert HELD_OUT[0][-1]["content"] in str([cell.get("outputs") for cell in notebook.cells])
