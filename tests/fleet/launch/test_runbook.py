"""The commands of the guide to long runs work as written, on `init`'s recipe and on sites with separate disks."""

import re
import shlex
import shutil

import pytest

from moe_fragment.catalog.disk import BACKUPS
from moe_fragment.export.checkpoints import whole_state
from moe_fragment.observe import RunLog
from tests.fleet.pinned_run import BATCH, NAME, SPARE, pinned_run
from tests.train.runs import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
RUNBOOK = ROOT / "docs" / "how-to" / "long-runs.md"
OFTEN = "train.checkpoint_every=5"


def documented(command, **replacements):
    """Return the arguments of a command of the guide, with other values for some of its words."""
    assert f"moe-fragment {command}\n" in RUNBOOK.read_text()
    return [replacements.get(word, word) for word in shlex.split(command)]


def take_over(run, words):
    """Start a command that stops the running one, and trains on."""
    previous = run.command
    run.start(*words)
    run.wait(lambda: previous.process.poll() is not None, "waiting for the previous launcher")


def events(run, kind):
    return RunLog(run.directory).events.query("kind == @kind")


def test_rollback_skips_batches_and_the_final_experts_outlive_a_disk(tmp_path):
    with pinned_run(tmp_path, 2, 400, OFTEN) as run:
        run.start()
        run.wait(lambda: run.commits() and run.commits()[-1]["step"] > 17, "waiting for step 17")
        assert (
            "no healthy checkpoint before step 2"
            in run.sites.run("rollback", NAME, "--skip", "2", exit_code=2).output
        )
        assert run.command.process.poll() is None
        rollback = documented("rollback new --skip 20100-20400", **{"20100-20400": "13-16"})
        take_over(run, rollback)
        run.wait(
            lambda: "skipped the batches of steps 13 to 16 (64 samples)" in run.command.output, "skipping"
        )
        run.wait_for_steps()
        run.stop()
        stopped_at = run.commits()[-1]["step"]
        assert {run.backup_step(cluster) for cluster in run.hosts} == {stopped_at}
        run.start(*rollback)
        assert run.wait_for_steps()[0]["step"] == stopped_at + 1, "repeating the command discards nothing"
        run.stop()
        epochs = run.finish()
        assert run.check_data(epochs) >= 4 * BATCH
        assert (
            "64 were skipped on request, in batches 13 to 16" in events(run, "untrained")["message"].iloc[-1]
        )

        final = whole_state(run.final_checkpoints())
        with run.sites["east"].switched_off():
            run.sites["east"].replace_disk()
        documented("export runs/new --out model")
        run.check_export(final)


def test_sites_are_replaced_and_retired(tmp_path):
    with pinned_run(tmp_path, 4, 800, OFTEN) as run:
        run.set_idle(True)
        run.start()
        run.wait_for_backups()
        run.sites.run("export", f"runs/{NAME}", "--out", "early")
        run.sites.run("collect", f"runs/{NAME}")
        topology = tmp_path / NAME / "topology.yaml"
        before = topology.read_text()
        replace = documented("retire new east --replace-with gpu-7", east="ssh-2", **{"gpu-7": SPARE})
        with run.sites[SPARE].switched_off():
            assert "Nothing has changed" in run.sites.run(*replace, exit_code=1).output
        assert topology.read_text() == before
        take_over(run, replace)
        run.wait(lambda: "updated" in run.command.output, "waiting for the hand-over")
        run.sites["east"].switch_off()
        run.hosts["ssh-2"] = SPARE
        run.wait_for_steps()
        assert topology.read_text() == before.replace("host: east", f"host: {SPARE}")

        take_over(run, documented("retire new east", east="ssh-1"))
        del run.hosts["ssh-1"]
        run.wait(lambda: len(events(run, "topology_changed")), "waiting for the change")
        run.sites["north"].switch_off()
        run.wait_for_steps()
        run.wait_for_backups()
        assert not RunLog(run.directory).summary()["warnings"], "no expert has lost a step"

        run.sites["west"].switch_off()
        del run.hosts["ssh-4"]
        run.wait_for_steps()
        assert "Nothing has changed" in run.sites.run("rollback", NAME, "--skip", "9000", exit_code=1).output
        assert "add --from-backup" in run.sites.run("retire", NAME, "ssh-4", exit_code=1).output
        take_over(run, documented("retire new east --from-backup", east="ssh-4"))
        run.wait_for_steps()
        run.stop()
        assert run.recipe.fleet().names == ("ssh-2", "ssh-3")
        run.check_data(run.finish())
        run.check_export()
        steps = RunLog(run.directory).steps
        assert steps.query("cluster == 'ssh-2'")["step"].min() == 1, "the log has moved with the cluster"


def test_site_without_a_backup_is_replaced_by_a_copy_as_advised(tmp_path):
    with pinned_run(tmp_path, 3, 400, OFTEN) as run:
        run.start()
        run.wait_for_steps()
        run.stop()
        stopped_at = run.commits()[-1]["step"]
        run.sites.run("collect", f"runs/{NAME}")
        run.sites["south"].switch_off()
        assert run.sites.run("rollback", NAME, "--skip", "2", exit_code=1).output.endswith(
            "once it answers.\n"
        )
        for holder in ("ssh-1", "ssh-2"):
            shutil.rmtree(run.on_site(holder) / BACKUPS, ignore_errors=True)
        retire = ("retire", NAME, "ssh-3", "--from-backup", "--replace-with", SPARE)
        refusal = run.sites.run(*retire, exit_code=2).output
        copy = re.search(rf"such as (\S+) with step {stopped_at},", refusal)[1]
        run.hosts["ssh-3"] = SPARE
        shutil.copytree(tmp_path / copy, run.on_site("ssh-3"))
        run.start(*retire)
        assert run.wait_for_steps()[0]["step"] == stopped_at + 1
        run.stop()
        run.check_export()
