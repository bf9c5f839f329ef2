"""`moe-fragment jobs` writes one file per cluster, keeps secrets out of them, and rejects what cannot work."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import tarfile
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from moe_fragment import __version__
from moe_fragment.cli import app
from moe_fragment.launch.fleet import launch
from moe_fragment.launch.platforms import job_set
from moe_fragment.launch.platforms.documents import dump_documents, resource_name
from moe_fragment.launch.platforms.jobs import write_jobs
from moe_fragment.launch.platforms.source import SHIPPED_FILES, SOURCE_FILES, pack_source
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import load_config
from tests.fleet.platforms import BASH, SECRET, printed_arguments, printed_secret
from tests.stand_ins.user import become_new_user

ROOT = Path(__file__).parents[3]
LOCKED = dict(re.findall(r"(?m)^(transformers|deepspeed)==(\S+)", (ROOT / "constraints.txt").read_text()))
BUCKET = [
    *("fabric.object_store=s3://bucket/fleets", "topology.coordinator=null", "sync.strategy=diloco"),
    *("experts.exchange=local", "placement.policy=replicated"),
]


@pytest.fixture(autouse=True)
def project(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(job_set, "pack_source", lambda _: b"source")
    become_new_user(tmp_path_factory.mktemp("user"), monkeypatch)
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", SECRET)


def install_here(monkeypatch, **versions):
    """Make this machine appear to have `versions`, and otherwise the checkout's versions."""
    versions = {"moe_fragment": __version__, **LOCKED, **versions}
    real = metadata.version
    monkeypatch.setattr(metadata, "version", lambda name: versions.get(name) or real(name))


def write(*overrides, ada=None, bob=None, **options):
    return write_jobs(write_recipe(ada, bob), overrides, **options)


def write_recipe(ada=None, bob=None):
    """Write a recipe and its data for two clusters, whose topology entries get the fields `ada` and `bob`."""
    Path("text.txt").write_text("text")
    entries = ({"name": "ada", "processes": 2, **(ada or {})}, {"name": "bob", "processes": 2, **(bob or {})})
    topology = {
        "clusters": [{key: value for key, value in entry.items() if value is not None} for entry in entries],
        "links": [{"between": "all", "bandwidth": "1 Gbit/s", "rtt": "10 ms"}],
        "coordinator": "coordinator.example:29400",
    }
    recipe = {
        "name": "run",
        "model": {"architecture": "qwen3_moe", "config": {"hidden_size": 32}},
        "data": {"domains": {"text": {"source": "files", "files": "text.txt"}}},
        "deepspeed": "zero1-fp32",
        "train": {"steps": 10, "global_batch_size": 64},
        "topology": topology,
    }
    Path("recipe.yaml").write_text(yaml.safe_dump(recipe))
    return Path("recipe.yaml")


def skypilot(**fields):
    return {"start": {"skypilot": fields}}


def kubernetes(**fields):
    return {"start": {"kubernetes": {"image": "moe:1", **fields}}}


def task(cluster="ada"):
    return yaml.safe_load(Path(f"jobs/run/{cluster}.skypilot.yaml").read_text())


def pod(cluster="ada"):
    *_, job = yaml.safe_load_all(Path(f"jobs/run/{cluster}.kubernetes.yaml").read_text())
    return job["spec"]["template"]["spec"]


def test_platform_option_turns_hosts_into_nodes():
    hosts = [{"host": name, "slots": 4} for name in ("a1", "a2")]
    ada = {"processes": None, "hosts": hosts, "accelerator": "h100", "region": "aws:us-east-1", "port": 30000}
    outcome = write(ada=ada, platform="skypilot")
    assert [command.split()[:2] for command in outcome["commands"]] == [
        ["moe-fragment", "coordinator"],
        *[["sky", "jobs"]] * 2,
    ]
    fleet = load_config(Path("jobs/run/resolved-recipe.yaml")).fleet()
    assert [(cluster.size, cluster.start.nodes) for cluster in fleet.clusters] == [(8, 2), (2, 1)]
    assert (task()["num_nodes"], fleet.num_rails) == (2, 2)
    resources = task()["resources"]
    assert (resources["infra"], resources["accelerators"]) == ("aws/us-east-1", "H100:4")
    assert (resources["ports"], task("bob")["resources"]["ports"]) == (["30000-30001"], ["29410-29411"])


@pytest.mark.parametrize(
    ("overrides", "extras"),
    [
        (["train.remote_storage=gs://bucket/runs"], "gcs"),
        (["train.remote_storage=abfs://container/runs"], "azure"),
        ([*BUCKET, "train.remote_storage=az://container/runs"], "azure,s3"),
    ],
)
def test_jobs_install_the_drivers_of_their_buckets(monkeypatch, overrides, extras):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", "dummy")
    outcome = write(*overrides, platform="skypilot")
    assert f"'.[{extras}]'" in task()["setup"]
    assert ("AZURE_STORAGE_CONNECTION_STRING" in outcome["secrets"]) == ("azure" in extras)
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    in_image = re.search(r"ARG EXTRAS=(.*)", (ROOT / "Dockerfile").read_text())[1]
    assert set(extras.split(",")) <= set(declared) & set(in_image.split(","))


def test_cluster_without_a_platform_gets_a_join_command():
    outcome = write(ada=kubernetes())
    assert outcome["commands"][-1].startswith("moe-fragment join jobs/run/resolved-recipe.yaml bob  #")
    assert sorted(os.listdir("jobs/run")) == ["ada.kubernetes.yaml", "resolved-recipe.yaml"]


def test_secrets_are_passed_by_name_only(monkeypatch):
    values = {
        "MOE_FRAGMENT_SECRET": SECRET,
        "AWS_ACCESS_KEY_ID": "key-id",
        "AWS_SECRET_ACCESS_KEY": "key+value=",
        "AWS_ENDPOINT_URL": "https://store.example",
        "HF_TOKEN": "hub-token",
    }
    for name, value in values.items():
        monkeypatch.setenv(name, value)
    outcome = write(*BUCKET, ada=skypilot(), bob=kubernetes())
    assert outcome["secrets"] == [*values]
    written = json.dumps(outcome) + "".join(path.read_text() for path in Path("jobs/run").rglob("*.yaml"))
    assert not [value for value in (SECRET[:16], *values.values()) if value in written]
    assert printed_secret(outcome["commands"]) == ("run", values)
    assert "ports" not in task()["resources"]
    monkeypatch.delenv("MOE_FRAGMENT_SECRET")
    with pytest.raises(subprocess.CalledProcessError):  # instead of storing an empty secret
        printed_secret(outcome["commands"])


def test_printed_paths_stay_text():
    out = Path("-it's `id` $(id); a")
    outcome = write(ada=kubernetes(), out=out)
    assert printed_arguments(outcome["commands"][2:], "kubectl")[-1] == f"./{out}/ada.kubernetes.yaml"


def test_user_fields_extend_the_task():
    resources = {"ports": 6006, "ordered": [{"infra": "gcp", "instance_type": "a2-highgpu-2g"}]}
    given = {"resources": resources, "setup": "pip install trl\n", "envs": {"A": "1"}}
    write(ada={**skypilot(task=given), "region": "aws:us-east-1", "accelerator": "a100"})
    assert task()["resources"]["ports"] == ["29410-29411", 6006]
    assert not {"infra", "accelerators"} & set(task()["resources"])
    assert task()["setup"].endswith(")\npip install trl\n")
    assert task()["envs"] == {"A": "1"}


def test_user_fields_extend_the_pod():
    container = {"resources": {"limits": {"memory": "2Gi"}}, "env": [{"name": "A", "value": "1"}]}
    fields = kubernetes(pod={"hostNetwork": True}, container=container)
    write(ada={**fields, "accelerator": "mi300x", "grace_period": "2 min"})
    (merged,) = pod()["containers"]
    assert merged["resources"] == {
        "requests": {"cpu": 2, "ephemeral-storage": "10Gi"},
        "limits": {"amd.com/gpu": 2, "memory": "2Gi"},
    }
    assert [entry["name"] for entry in merged["env"]] == ["MOE_FRAGMENT_SECRET", "A"]
    assert (pod()["dnsPolicy"], pod()["terminationGracePeriodSeconds"]) == ("ClusterFirstWithHostNet", 125)


@pytest.mark.parametrize(
    ("overrides", "options", "message"),
    [
        ([], {}, "--platform: required"),
        ([], {"platform": "kubernetes"}, "uploads files through train.remote_storage"),
        ([], {"platform": "skypilot", "image": "moe:1"}, "--image: has no effect"),
        ([], {"ada": kubernetes(), "source": ROOT}, "--source: has no effect"),
        ([], {"ada": skypilot(), "source": Path("none")}, "--source: expected a checkout"),
        ([], {"ada": skypilot(), "out": Path("$HOME")}, "SkyPilot expands variables"),
        ([], {"ada": skypilot(volume="$MOE_FRAGMENT_SECRET")}, "expected the name of a volume"),
        ([], {"ada": skypilot(task={"run": "ls"})}, "`run` is generated"),
        ([], {"ada": skypilot(task={"resources": "big"})}, "task.resources: expected a mapping"),
        (
            [],
            {"ada": skypilot(task={"resources": {"job_recovery": None}})},
            "job_recovery: expected a mapping",
        ),
        ([], {"ada": skypilot(nodes=3)}, "2 processes cannot be spread evenly over 3 nodes"),
        ([], {"ada": {"start": {"skypilot": {}, "setup": "ls"}}}, "has no effect with start.skypilot"),
        ([], {"ada": kubernetes(nodes=2)}, "kubernetes.volume: required"),
        ([], {"ada": kubernetes(container={"args": []})}, "`args` is generated"),
        (["topology.coordinator=null"], {"ada": skypilot()}, "the clusters cannot find each other"),
        (
            ["topology.coordinator=null", "cross_cluster_pipeline={}"],
            {"ada": skypilot()},
            "needs direct links",
        ),
        (["fabric.emulate=true"], {"platform": "skypilot"}, "fabric.emulate=false"),
    ],
)
def test_invalid_input_writes_nothing(overrides, options, message):
    with pytest.raises(ConfigError, match=re.escape(message)):
        write(*overrides, **options)
    assert sorted(os.listdir()) == ["recipe.yaml", "text.txt"]


@pytest.mark.parametrize(
    ("overrides", "ada", "message"),
    [
        ([], kubernetes(), "the checkpoints of cluster ada are deleted with its machine"),
        ([], skypilot(nodes=2), "cannot start without a shared file system"),
        ([], kubernetes(), "reads text.txt, which its image must have"),
        (["out=/data/runs"], skypilot(), "writes to /data/runs"),
        (["data.domains.text.files=/data/a"], skypilot(task={"setup": "ls"}), "no file matches '/data/a'"),
        (["topology.coordinator=localhost:29400"], skypilot(), "other machines cannot reach"),
        ([*BUCKET, "fabric.object_store=store"], skypilot(), "store is a directory"),
        (["train.remote_storage=/saved"], skypilot(), "saved is a directory"),
        ([], skypilot(task={"setup": "ls"}), "contains the secret fleet.secret"),
        ([], skypilot(task={"setup": "ls"}), "contains an earlier run in runs/run"),
    ],
)
def test_warnings(monkeypatch, overrides, ada, message):
    Path("text.txt").write_text("text")
    Path("fleet.secret").write_text(SECRET)
    Path("runs/run").mkdir(parents=True)
    monkeypatch.setenv("MOE_FRAGMENT_SECRET_FILE", "fleet.secret")
    assert message in "\n".join(write(*overrides, ada=ada)["warnings"])


def test_paths_in_the_working_directory_become_relative(tmp_path):
    Path("text.txt").write_text("text")
    outcome = write(f"out={tmp_path}/runs", f"data.cache_dir={tmp_path}/cache", ada=skypilot(volume="runs"))
    assert outcome["warnings"] == []
    assert str(tmp_path) not in Path("jobs/run/resolved-recipe.yaml").read_text()
    assert str(tmp_path) not in Path("jobs/run/.uploads/ada/recipe.yaml").read_text()


def test_clusters_that_cannot_meet_are_told_overrides_that_work():
    overrides = ["topology.coordinator=null", "train.remote_storage=s3://mine"]
    with pytest.raises(ConfigError, match="cannot find each other") as refusal:
        write(*overrides, platform="skypilot")
    advised = shlex.split(str(refusal.value).split("`")[1])
    assert write(*overrides, *advised, platform="skypilot")["warnings"] == []


@pytest.mark.parametrize(
    ("installed", "requirement"),
    [
        ("2.13.0+cpu", "torch==2.13.0"),
        ("2.13.0a0+b558c98.nv26.7", "'torch<2.14'"),
        ("2.17.0.dev20261201", "'torch<2.18'"),
    ],
)
def test_machines_install_a_released_torch(monkeypatch, installed, requirement):
    install_here(monkeypatch, torch=installed)
    write(ada=skypilot())
    assert f" {requirement} " in task()["setup"]


def test_command_prints_how_to_start_and_launch_refers_to_it():
    expected = write(ada=kubernetes())["commands"]
    result = CliRunner().invoke(app, ["jobs", "recipe.yaml"])
    assert [line.strip() for line in result.stdout.splitlines()[1:]] == expected
    with pytest.raises(ConfigError, match="write its job with `moe-fragment jobs`"):
        launch(Path("recipe.yaml"), [])


def test_names_are_distinct_dns_labels():
    runs = ("run", "Run", "a.b", "a_b", "a-b", "7b", "x" * 80, "x" * 81)
    names = [resource_name(run, "ada") for run in runs]
    assert len(set(names)) == len(runs)
    assert all(re.fullmatch(r"[a-z][a-z0-9-]{0,50}[a-z0-9]", name) for name in names)
    assert names[0] == "run-ada"


@pytest.mark.parametrize("text", ["n", "on", "1e3", "0o7", "007", "null"])
def test_text_that_a_yaml_parser_could_convert_is_quoted(text):
    assert re.search(f"['\"]{text}['\"]", dump_documents([{"args": [text]}]))


def test_setup_installs_the_uploaded_source(tmp_path, monkeypatch):
    """`uv` is replaced by a script that records its calls, because a real installation downloads torch."""
    install_here(monkeypatch)
    write(*BUCKET, ada=skypilot(task={"setup": "echo $VIRTUAL_ENV > last"}))
    (uv := tmp_path / ".local/bin/uv").parent.mkdir(parents=True)
    uv.write_text(
        '#!/bin/sh\necho "$PWD $*" >> ~/calls\nfor last; do :; done\n'
        '[ "$1" != venv ] || { mkdir -p "$last/bin"; echo "VIRTUAL_ENV=$last" > "$last/bin/activate"; }\n'
    )
    uv.chmod(0o755)
    (home := tmp_path / ".moe-fragment").mkdir()
    (home / "files").mkdir()
    (home / "source.tar.gz").write_bytes(pack_source(ROOT))
    subprocess.run([BASH, "-c", task()["setup"]], env={**os.environ, "HOME": str(tmp_path)}, check=True)
    install = Path("calls").read_text().splitlines()[-1]
    expected = f"{home}/source pip install --python {home}/venv -c constraints.txt torch"
    assert re.fullmatch(rf"{re.escape(expected)}(==|<)[\d.]+ \.\[s3\]", install)
    assert Path("last").read_text() == f"{home}/venv\n"
    assert sorted(os.listdir(home / "source")) == sorted((*SOURCE_FILES, *SHIPPED_FILES))
    with tarfile.open(home / "source.tar.gz") as archive:
        assert not [name for name in archive.getnames() if "__pycache__" in name]


def test_dockerfile_installs_the_same_source_and_the_tested_torch():
    included = re.findall(r"^!(.+)", (ROOT / ".dockerignore").read_text(), flags=re.MULTILINE)
    assert included == [*SOURCE_FILES, *SHIPPED_FILES]
    dockerfile = (ROOT / "Dockerfile").read_text()
    (torch,) = re.findall(r"^TORCH \?= (.+)", (ROOT / "Makefile").read_text(), flags=re.MULTILINE)
    assert f"\nARG TORCH={torch}\n" in dockerfile
    write(ada=kubernetes())
    assert (
        f"\nUSER {pod()['securityContext']['fsGroup']}:{pod()['securityContext']['fsGroup']}\n" in dockerfile
    )


def documented_sky_config():
    guide = (ROOT / "docs/how-to/skypilot.md").read_text()
    return yaml.safe_load(guide.partition("`~/.sky/config.yaml`:\n\n```yaml\n")[2].partition("```")[0])


def test_guide_turns_the_upload_of_cloud_credentials_off():
    expected = {cloud: {"remote_identity": "NO_UPLOAD"} for cloud in ("aws", "gcp", "azure")}
    assert documented_sky_config() == expected


def run_task(program, **secrets):
    """Run the task's commands with the shell code `program` in place of `moe-fragment`."""
    directory = Path(".moe-fragment/venv/bin").absolute()
    directory.mkdir(parents=True)
    (directory / "activate").write_text(f'PATH="{directory}:$PATH"\n')
    (directory / "moe-fragment").write_text(f"#!/bin/sh\n{program}\n")
    (directory / "moe-fragment").chmod(0o755)
    variables = {"HOME": os.getcwd(), "PATH": os.environ["PATH"], **secrets}
    return subprocess.run(
        [BASH, "-c", task()["run"]], env=variables, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize(
    ("codes", "expected"),
    [([0], 0), ([2], 2), ([3], 3), ([75], 75), ([143], 75), ([1, 137, 0], 0), ([1, 2], 2), ([1] * 4, 1)],
)
def test_skypilot_task_retries_only_what_a_retry_may_fix(codes, expected):
    write(ada=skypilot())
    Path("codes").write_text("".join(f"{code}\n" for code in [*codes, 99]))
    result = run_task('code=$(head -n 1 codes); sed -i 1d codes; exit "$code"')
    assert result.returncode == expected
    assert Path("codes").read_text() == "99\n"
    assert task()["resources"]["job_recovery"] == {"recover_on_exit_codes": [75], "max_restarts_on_errors": 0}
