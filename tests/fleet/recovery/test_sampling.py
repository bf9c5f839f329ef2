"""A cluster that is killed during generation costs the survivor neither its answer nor its work."""

import json
import signal
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.finetuning import save_base
from tests.fleet.harness import topology_of
from tests.fleet.recovery.test_cluster_loss import events, wait_for
from tests.patience import limits


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_survivor_finishes_its_answer_and_saves_the_whole_model(tmp_path):
    save_base(tmp_path / "base")
    config = {
        "name": "run",
        "out": str(tmp_path),
        "topology": topology_of((1, 1)).to_dict(),
        "fabric": {"min_clusters": 1, **limits(heartbeat=2)},
        "experts": {"replica_quantization": "none"},
    }
    (tmp_path / "fleet.yaml").write_text(json.dumps(config))
    script = Path(__file__).with_name("sampling_script.py")

    with no_leaked_processes(tmp_path):
        command = Command(tmp_path, "moe-fragment", "launch", "fleet.yaml", "--script", script)
        wait_for(command, (tmp_path / "rejoined").exists)
        command.process.send_signal(signal.SIGINT)
        assert command.wait() == 130, command.output

    assert [event["step"] for event in events(tmp_path, "run", "gone")] == [3]
    assert len(events(tmp_path, "run", "joined")) == 1
    assert "are from step 1, not 3" in events(tmp_path, "run", "model_saved")[0]["message"]
    saved = AutoModelForCausalLM.from_pretrained(tmp_path / "saved")
    base = AutoModelForCausalLM.from_pretrained(tmp_path / "base", dtype=torch.float32)
    torch.testing.assert_close(saved.state_dict(), base.state_dict(), rtol=0, atol=0)
