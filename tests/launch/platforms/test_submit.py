"""`moe-fragment jobs --submit` and `--cancel`, against stand-ins for `sky` and `kubectl`."""

from __future__ import annotations

import base64
import io
import json
import os
import shlex
import sys
from pathlib import Path

import pytest
import typer

from moe_fragment.cli import app
from moe_fragment.commands import jobs as jobs_command
from moe_fragment.commands import jobs_control
from moe_fragment.launch.platforms.clients.tool import PlatformError
from moe_fragment.launch.platforms.record import lock_run
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.remote_storage.mirror import open_run
from moe_fragment.schema import ConfigError
from tests.launch.platforms.test_jobs import BUCKET, install_here, kubernetes, skypilot, write_recipe
from tests.launch.platforms.test_jobs import project as project
from tests.s3 import ACCESS_KEY, SECRET_KEY, s3
from tests.s3 import BUCKET as BUCKET_NAME
from tests.stand_ins.cloud import Cloud
from tests.stand_ins.state import open_state


@pytest.fixture
def cloud(project, tmp_path_factory, monkeypatch):
    monkeypatch.delenv("MOE_FRAGMENT_SECRET")
    monkeypatch.setattr(jobs_command, "_estimate", lambda _: {})
    monkeypatch.setattr(jobs_control, "_check_model_and_data", lambda _: [])  # see test_guides.py
    write_recipe(ada=skypilot(), bob=kubernetes())
    return Cloud(tmp_path_factory.mktemp("cloud"), monkeypatch)


def run(*words):
    return typer.main.get_command(app).main([*words], standalone_mode=False)


def jobs(*words):
    folders = [f"fabric.object_store={Path.cwd()}/fleets", f"train.remote_storage={Path.cwd()}/saved"]
    return run("jobs", "recipe.yaml", *BUCKET, *folders, *words)


def submit(*words):
    jobs("--submit", "--yes", *words)


def secrets_of(cloud):
    return {machine["variables"]["MOE_FRAGMENT_SECRET"] for machine in cloud.machines.values()}


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_nothing_is_rented_or_cancelled_without_confirmation(cloud, monkeypatch, capsys):
    spot = skypilot(task={"resources": {"use_spot": True}})
    write_recipe(ada={**spot, "accelerator": "h100", "region": "aws:us-west-2"}, bob=skypilot())
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    with pytest.raises(ConfigError, match=r"no terminal .* add --yes"):
        jobs("--submit")
    monkeypatch.setattr(sys, "stdin", Terminal("\ny\nno\n"))
    assert jobs("--submit") == 1
    shown = capsys.readouterr().err
    assert "1 x (aws/us-west-2, H100:2, spot, 8+ CPUs, 32+ GiB of memory, 256 GiB of disk)" in shown
    assert "USD per hour" in shown
    assert "uploads   text.txt (4 B)" in shown
    assert not cloud.machines
    assert not Path("jobs").exists()
    assert not Path("saved/run/layout.json").exists()
    jobs("--submit")
    assert jobs("--cancel") == 1
    assert sorted(cloud.machines) == ["run-ada", "run-bob"]


def test_stored_logins_reach_the_machines_but_no_file_or_argument(cloud, monkeypatch, capsys):
    credentials = Path(os.environ["AWS_SHARED_CREDENTIALS_FILE"])
    credentials.write_text(f"[default]\naws_access_key_id={ACCESS_KEY}\naws_secret_access_key={SECRET_KEY}\n")
    Path(os.environ["HF_TOKEN_PATH"]).write_text("hf_from_login\n")
    bucket = f"s3://{BUCKET_NAME}"
    with s3(monkeypatch.setenv) as server:
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(credentials))
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
        submit(f"train.remote_storage={bucket}", f"fabric.object_store={bucket}")
        assert b"text.txt" in open_run(bucket).read("inputs/bob/index")
    (secret,) = secrets_of(cloud)
    expected = {
        "HF_TOKEN": "hf_from_login",
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_ENDPOINT_URL": server.url,
    }
    for name in ("run-ada", "run-bob"):
        assert cloud.machines[name]["variables"].items() >= expected.items()
    (saved,) = Path(os.environ["XDG_CONFIG_HOME"]).glob("*/secrets/*")
    assert saved.read_text().strip() == secret
    assert saved.stat().st_mode & 0o777 == 0o600
    output = capsys.readouterr()
    visible = output.out + output.err + json.dumps(cloud.state["calls"])
    visible += "".join(path.read_text() for path in Path().rglob("*") if path.is_file())
    for value in (secret, "hf_from_login", SECRET_KEY):
        assert value not in visible
        assert base64.b64encode(value.encode()).decode() not in visible
    status, cancel, export = (shlex.split(line)[2:] for line in output.out.splitlines()[-3:])
    assert status == ["status", f"{bucket}/run"]
    assert export[:2] == ["export", f"{bucket}/run"]
    run(*cancel, "--yes")
    assert not cloud.machines
    assert not cloud.state["objects"]


def test_second_submission_starts_only_what_is_not_running(cloud, capsys):
    submit()
    first = cloud.machines
    capsys.readouterr()
    jobs("--submit", "--json")
    assert json.loads(capsys.readouterr().out)["already_running"] == ["ada", "bob"]
    assert cloud.machines == first
    with open_state() as state:
        state["objects"][-1]["status"] = {"conditions": [{"type": "Failed", "status": "True"}]}
    submit()
    assert cloud.machines["run-ada"] == first["run-ada"]
    assert cloud.machines["run-bob"] != first["run-bob"]
    assert len(secrets_of(cloud)) == 1


def test_active_run_is_not_mixed_with_another(cloud, monkeypatch):
    submit()
    first = cloud.machines
    elsewhere = f"train.remote_storage={Path.cwd()}/other"
    for change in ("train.learning_rate=0.5", elsewhere):
        with pytest.raises(ConfigError, match="run-ada is active with other settings"):
            submit(change)
    Path("other.yaml").write_text(Path("recipe.yaml").read_text())
    with pytest.raises(ConfigError, match="belongs to another run of the same name"):
        run("jobs", "other.yaml", elsewhere, "--cancel", "--yes")
    with lock_run("run"), pytest.raises(ConfigError, match="another command is submitting"):
        submit()
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", "another secret")
    with pytest.raises(ConfigError, match="the environment has another"):
        submit()
    with open_state() as state:
        state["jobs"][0]["status"] = "CANCELLING"
    with pytest.raises(ConfigError, match="still being cancelled"):
        submit()
    assert cloud.machines == first


def test_nothing_is_rented_if_the_cluster_on_this_machine_could_not_join(cloud, monkeypatch):
    install_here(monkeypatch, torch="2.16.0")
    write_recipe(ada={**skypilot(), "accelerator": "h100"})
    with pytest.raises(ConfigError, match=r"with torch 2\.16, but the jobs install 2\.14.*'torch<2\.15'"):
        submit()
    assert not cloud.machines


def test_no_job_is_added_with_other_versions_than_the_active_ones(cloud, monkeypatch):
    write_recipe(ada=skypilot(), bob=skypilot())
    install_here(monkeypatch, torch="2.13.0")
    submit()
    install_here(monkeypatch, torch="2.14.0")
    submit()  # both are active
    with open_state() as state:
        state["jobs"][0]["status"] = "FAILED"
    with pytest.raises(
        ConfigError, match=r"active with torch 2\.13, but new jobs would install torch 2\.14;"
    ):
        submit()
    assert len(cloud.state["jobs"]) == 2
    install_here(monkeypatch, torch="2.13.1")
    submit()
    assert len(cloud.state["jobs"]) == 3


def test_stored_run_needs_its_own_secret(cloud, monkeypatch):
    Bucket(f"{Path.cwd()}/saved/run", secret="the first secret").write_layout()
    with pytest.raises(ConfigError, match="holds a run whose secret is not on this machine"):
        submit()
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", "the first secret")
    submit()
    assert secrets_of(cloud) == {"the first secret"}


@pytest.mark.parametrize("fault", ["refuse", "fail", "interrupt"])
def test_failed_submission_cancels_what_it_started(cloud, fault):
    cloud.inject({"sky jobs launch": fault})
    with pytest.raises(PlatformError, match="had started were cancelled"):
        submit()
    assert any("create" in call for call in cloud.state["calls"])
    assert not cloud.machines
    assert not cloud.state["objects"]


def test_job_that_cannot_be_cancelled_is_named(cloud):
    cloud.inject({"sky jobs launch": "fail", "sky jobs cancel": "refuse"})
    with pytest.raises(PlatformError, match=r"(?s)run-ada MAY STILL BE RUNNING.*--cancel$"):
        submit()
    assert [*cloud.machines] == ["run-ada"]


def test_unreachable_platform_blocks_submission_but_not_other_cancellations(cloud):
    submit()
    cloud.inject({"sky jobs queue": "refuse"})
    with pytest.raises(PlatformError, match="run-ada MAY STILL BE RUNNING"):
        jobs("--cancel", "--yes")
    with pytest.raises(PlatformError, match="does not answer"):
        submit()
    assert [*cloud.machines] == ["run-ada"]


def test_cancel_finds_jobs_after_topology_context_and_data_have_changed(cloud):
    write_recipe(ada=kubernetes(context="west"), bob=kubernetes())
    submit()
    assert {tuple(each["site"]) for each in cloud.state["objects"]} == {("west", "team"), ("east", "default")}
    write_recipe(ada={"name": "cyd"})
    Path("text.txt").unlink()
    with open_state() as state:
        state["context"] = "west"
    jobs("--cancel", "--yes")
    assert not cloud.state["objects"]


@pytest.mark.parametrize(
    ("words", "ada", "message"),
    [
        (["data.domains.text.files=txet.txt"], skypilot(task={"setup": "ls"}), "no file matches 'txet.txt'"),
        (["train.remote_storage=null"], kubernetes(), "uploads files through train.remote_storage"),
        (["train.remote_storage=s3://mine"], skypilot(), "there are no credentials for S3"),
        ([], skypilot(nodes=2), "cannot start without a shared file system"),
        ([], skypilot(task={"secrets": {"UNSET_KEY": None}}), "UNSET_KEY is not set"),
        (["--cancel"], skypilot(), "exclude each other"),
    ],
)
def test_invalid_input_rents_nothing(cloud, words, ada, message):
    write_recipe(ada=ada, bob=ada)
    with pytest.raises(ConfigError, match=message):
        submit(*words)
    assert not cloud.state["jobs"]
    assert not cloud.state["objects"]


def test_missing_tool_is_named(cloud, monkeypatch):
    write_recipe(ada=skypilot(), bob=skypilot())
    monkeypatch.setenv("PATH", os.getcwd())
    with pytest.raises(ConfigError, match="`sky` is not on PATH; install"):
        submit()


def test_cluster_on_other_hosts_gets_a_command_with_the_secret_file(cloud, capsys):
    write_recipe(ada=skypilot(), bob={"processes": None, "hosts": [{"host": "b1", "slots": 2}]})
    submit("--json")
    output = capsys.readouterr()
    outcome = json.loads(output.out)
    (command,) = outcome["commands"]
    assert command.startswith(f"MOE_FRAGMENT_SECRET_FILE={outcome['secret_file']} moe-fragment join ")
    assert f"are billed, until you also run:\n  {command}" in output.err
