"""A tensor-parallel cluster under the launcher: it is killed, and rejoins a cluster without tensor parallelism."""

import signal

import pytest
import torch

from moe_fragment.run_directory import saved_steps
from tests.fleet.commands import no_leaked_processes
from tests.fleet.parity.test_tensor_parallel import with_tensor_parallelism
from tests.fleet.recovery.test_cluster_loss import events, signal_cluster, wait_for
from tests.fleet.recovery.test_lora_recovery import launch
from tests.train.runs import recipe_for, state_of


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_rejoined_cluster_has_the_same_trunk(tmp_path):
    recipe = with_tensor_parallelism(
        recipe_for(tmp_path, steps=100_000, checkpoint_every=5, keep_checkpoints=3)
    )
    directory = tmp_path / "run" / "ada"
    with no_leaked_processes(tmp_path):
        command = launch(tmp_path, recipe)
        wait_for(command, lambda: saved_steps(directory))
        signal_cluster(tmp_path, "ada", signal.SIGKILL)
        wait_for(command, lambda: events(tmp_path, "run", "joined"))
        rejoined = events(tmp_path, "run", "joined")[0]["step"]
        wait_for(command, lambda: saved_steps(directory)[-1] > rejoined)
        command.process.terminate()
        assert command.wait(30.0) == 130, command.output
    state = state_of(tmp_path, recipe, saved_steps(directory)[-1])
    trunk = [key[4:] for key in state if key.startswith(("bob weight", "bob exp_avg")) and "#" not in key]
    assert any("o_proj" in key for key in trunk)
    assert all(torch.equal(state[f"ada {key}"], state[f"bob {key}"]) for key in trunk)
