"""Jobs receive the credentials that work on this machine, wherever they are stored."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from moe_fragment.launch.platforms.credentials import credential_warnings, find_credentials
from moe_fragment.launch.platforms.deployment import Deployment
from moe_fragment.settings.recipe import load_config
from tests.fleet.platforms import BASH
from tests.launch.platforms.test_jobs import project as project
from tests.launch.platforms.test_jobs import run_task, skypilot, write, write_recipe


def find(*overrides, **fields):
    deployment = Deployment.of(load_config(write_recipe(ada=skypilot(**fields)), overrides), None)
    cluster = deployment.config.fleet().clusters[0]
    found = find_credentials(deployment, cluster)
    return found, "\n".join(credential_warnings(deployment, cluster, found))


def test_aws_profile_is_passed_unless_the_machines_have_an_identity(monkeypatch):
    Path(os.environ["AWS_CONFIG_FILE"]).write_text(
        "[profile work]\nregion=auto\nendpoint_url=https://store.example\n"
        "aws_access_key_id=id\naws_secret_access_key=key\naws_session_token=token\n"
    )
    monkeypatch.setenv("AWS_PROFILE", "work")
    location = {"AWS_DEFAULT_REGION": "auto", "AWS_ENDPOINT_URL": "https://store.example"}
    keys = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key", "AWS_SESSION_TOKEN": "token"}
    found, warnings = find("train.remote_storage=s3://mine")
    assert found == location | keys
    assert "credentials are temporary" in warnings
    assert find("train.remote_storage=s3://mine", machine_identity=True) == (location, "")
    assert find() == ({}, "")


def test_google_login_becomes_a_private_file_on_the_machine():
    assert "no gcs credentials" in find("train.remote_storage=gs://mine")[1]
    login = Path(os.environ["CLOUDSDK_CONFIG"], "application_default_credentials.json")
    login.parent.mkdir()
    login.write_text('{\n"private_key": "a\\nb $HOME"\n}')
    found, _ = find("train.remote_storage=gs://mine")
    write("train.remote_storage=gs://mine", ada=skypilot())
    program = 'stat -c %a "$GOOGLE_APPLICATION_CREDENTIALS"; cat "$GOOGLE_APPLICATION_CREDENTIALS"'
    assert run_task(program, TMPDIR=os.getcwd(), **found).stdout == f"600\n{login.read_text()}\n"


def test_wandb_login_and_declared_secrets_are_passed(monkeypatch):
    Path(os.environ["NETRC"]).write_text("machine api.wandb.ai login user password key\n")
    monkeypatch.setenv("OWN_KEY", "own")
    found, _ = find("train.trackers.wandb=tests", task={"secrets": {"OWN_KEY": None}})
    assert found == {"WANDB_API_KEY": "key", "OWN_KEY": "own"}


def test_printed_commands_pass_the_token_of_hf_auth_login():
    Path(os.environ["HF_TOKEN_PATH"]).write_text("hf_from_login\n")
    _, export, launch, _ = write(ada=skypilot())["commands"]
    assert "--secret HF_TOKEN" in launch
    assert subprocess.check_output([BASH, "-c", f"{export}; printenv HF_TOKEN"]) == b"hf_from_login\n"
