"""From a folder of text, `init`'s compiled pinned recipe trains on four clusters, loses one, and exports its model."""

import math
import shutil
import sysconfig
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from moe_fragment import Recipe, RunLog
from moe_fragment.observe import RunLogError
from recipes.examples.text_to_chat import PINNED, kill_cluster
from tests.fleet.commands import Command, no_leaked_processes, until
from tests.simulated_accelerator import environment

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(not shutil.which("c++"), reason="Inductor needs a C++ compiler"),
]

STEPS = 50
FATAL_STEP = 10
BLOCKS = {"dense layer", "attention and router", "shared experts"}
SMALL = ("model.config.moe_latent_size=32", "data.sequence_length=64", "train.global_batch_size=32")


def reached_step(directory):
    with suppress(RunLogError, KeyError):
        steps = RunLog(directory).steps
        return steps["step"].max() if len(steps) else 0
    return 0


@pytest.mark.parametrize("accelerator", ["cpu", "1xH100"])
def test_main_job(tmp_path, accelerator):
    variables = {} if accelerator == "cpu" else environment(cold=True)
    *modules, unseen = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-t]*.py"))
    (tmp_path / "text").mkdir()
    for module in modules:
        shutil.copy(module, tmp_path / "text" / f"{module.stem}.txt")

    def start(*words):
        # A forked process would not have the command line by which a cluster is found.
        return Command(tmp_path, "python", "-m", "moe_fragment.cli", *words, cold=True, **variables)

    directory = tmp_path / "runs" / "new"
    with no_leaked_processes(tmp_path):
        options = ("--data=text", "--size=2M", *[f"--cluster={accelerator}"] * 4)
        init = start("init", "new", *options, *PINNED, *SMALL, "model.compile=true", f"train.steps={STEPS}")
        assert init.wait() == 0, init.output
        lost = Recipe.load(tmp_path / "new").fleet().names[-1]
        launch = start("launch", "new")

        def is_due():
            return launch.process.poll() is not None or reached_step(directory) >= FATAL_STEP

        until(is_due, 1200, lambda: launch.output)
        assert launch.process.poll() is None, launch.output
        kill_cluster(psutil.Process(launch.process.pid), lost)
        assert launch.wait(900) == 0, launch.output
        export = start("export", directory, "--out=model")
        assert export.wait() == 0, export.output

    log = RunLog(directory)
    assert {*log.absent["cluster"]} == {lost}
    last_steps = log.steps.groupby("cluster", observed=True)["step"].max()
    assert list(last_steps.drop(lost)) == [STEPS] * 3
    if accelerator == "cpu":
        assert not len(log.events.query("kind == 'compile_failed'"))
        compiled = log.events.query("kind == 'compiled'")
        assert compiled["cluster"].nunique() == 4
        assert all({*fields["regions"]} >= BLOCKS for fields in compiled["fields"])

    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "model", trust_remote_code=True)
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "model", trust_remote_code=True)
    tokens = torch.tensor(tokenizer.encode(unseen.read_text(encoding="utf-8"))[: 32 * 64]).view(32, 64)
    with torch.no_grad():
        assert model(tokens, labels=tokens).loss < math.log(len(tokenizer)) - 1.5
