"""A job finds its GPU's driver, and installs the build of torch and the kernels that suit its GPU and its model."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest
import xxhash
import yaml
from packaging.requirements import Requirement
from packaging.version import Version

from moe_fragment.launch.platforms.jobs import write_jobs
from tests.fleet.platforms import BASH
from tests.launch.platforms.test_jobs import (
    ROOT,
    install_here,
    kubernetes,
    pod,
    skypilot,
    task,
    write,
    write_recipe,
)
from tests.launch.platforms.test_jobs import project as project

UV = """\
for last; do :; done
if [ "$1" = venv ]; then
  mkdir -p "$last/bin"
  echo "VIRTUAL_ENV=$last" > "$last/bin/activate"
else
  printf '%s\\n' "$@" > "$HOME/installed"
  case "$last" in *"${UNAVAILABLE:-nothing}"*) exit 2 ;; esac
fi
"""
"""Records the arguments of the last installation, because a real one downloads torch."""
INSTALLING_POD = kubernetes(image=None, provided_paths=["text.txt"])


@pytest.fixture(autouse=True)
def machine(project, monkeypatch):
    install_here(monkeypatch, torch="2.13.0+cpu")
    write_program("bin/uv", UV)
    write_program("bin/pip", "")
    write_program("bin/moe-fragment", "touch started")
    Path(".moe-fragment/files").mkdir(parents=True)
    Path("source").mkdir()
    for path in (".moe-fragment/source.tar.gz", "part-000"):
        with tarfile.open(path, "w:gz") as archive:
            archive.add("source")


def write_program(path, commands):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(f"#!/bin/sh\n{commands}\n")
    Path(path).chmod(0o755)


def run(command, **variables):
    variables = {"HOME": os.getcwd(), "PATH": f"{os.getcwd()}/bin:{os.defpath}", **variables}
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)


def run_setup(**variables):
    return run([BASH, "-c", task()["setup"]], **variables)


def run_pod(**variables):
    """Run the pod's command, with the directory `nvidia` in place of the one in which GKE mounts the driver."""
    (container,) = pod()["containers"]
    mounts = {"/usr/local/nvidia": f"{os.getcwd()}/nvidia", "/mnt/source": os.getcwd(), "$$": "$"}
    pattern = "|".join(map(re.escape, mounts))
    words = [re.sub(pattern, lambda match: mounts[match[0]], word) for word in container["command"]]
    return run(words, **variables)


def installed():
    """Return the backend, the requirement for torch, and the package with its extras."""
    *options, torch, package = Path("installed").read_text().splitlines()
    return options[-1] if options[-2] == "--torch-backend" else None, torch, package


@pytest.mark.parametrize("start", [kubernetes(), INSTALLING_POD], ids=["own-image", "default-image"])
def test_pod_finds_the_driver_that_gke_mounts(start):
    write_program("nvidia/bin/nvidia-smi", "echo 9.0, 580.65.06")
    Path("nvidia/lib64").mkdir()
    Path("nvidia/lib64/libcuda.so.1").symlink_to(xxhash._xxhash.__file__)  # any shared library
    load = f"""{sys.executable} -S -c 'import ctypes; ctypes.CDLL("libcuda.so.1")'"""
    write_program("bin/moe-fragment", f'nvidia-smi && {load} && echo "$LD_LIBRARY_PATH"')
    write(ada={**start, "accelerator": "h100"})
    result = run_pod(LD_LIBRARY_PATH="/of/the/image")
    assert result.stdout == f"9.0, 580.65.06\n/of/the/image:{os.getcwd()}/nvidia/lib64\n", result.stderr


@pytest.mark.parametrize("accelerator", ["mi300x", "RX-7900-XTX", "MI350X", "Radeon PRO W7900"])
def test_amd_jobs_install_the_rocm_build(accelerator):
    write(ada={**skypilot(), "accelerator": accelerator})
    assert run_setup().returncode == 0
    assert installed() == ("rocm7.2", "torch==2.13.0", ".")
    Path("installed").unlink()
    write(ada={**INSTALLING_POD, "accelerator": accelerator})
    assert run_pod().returncode == 0
    assert installed() == ("rocm7.2", "torch==2.13.0", ".")
    assert pod()["containers"][0]["resources"]["limits"] == {"amd.com/gpu": 2}


@pytest.mark.parametrize(
    ("accelerator", "reported", "backend", "torch"),
    [
        ("h100", "9.0, 580.65.06", None, "torch==2.13.0"),
        ("h100", "9.0, 570.148.08", "cu126", "torch==2.13.0"),
        ("gh200", "9.0, 580.65.06", None, "torch==2.13.0"),
        ("t4", "7.5, 580.65.06", None, "torch==2.13.0"),
        ("v100", "7.0, 580.65.06", "cu126", "torch==2.13.0"),
        ("v100", "12.0, 580.65.06\n7.0, 580.65.06", "cu126", "torch==2.13.0"),
        ("5090", "12.0, 580.65.06", None, "torch<2.12"),
        ("5090", "12.0, 570.148.08", "cu128", "torch<2.12"),
        ("h100", "NVIDIA-SMI has failed", None, "torch==2.13.0"),
    ],
)
def test_nvidia_jobs_install_the_build_for_their_gpu_and_driver(accelerator, reported, backend, torch):
    write_program("bin/nvidia-smi", f"echo '{reported}'")
    write(ada={**skypilot(), "accelerator": accelerator})
    assert run_setup().returncode == 0
    assert installed() == (backend, torch, ".")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (supported,) = (each for each in map(Requirement, project["dependencies"]) if each.name == "torch")
    releases = [Version(f"2.{minor}.0") for minor in range(30)]
    assert [*(supported.specifier & Requirement(torch).specifier).filter(releases)]


def test_pod_asks_the_mounted_driver_which_build_to_install():
    write_program("nvidia/bin/nvidia-smi", "echo 8.9, 535.230.02")
    write(ada={**INSTALLING_POD, "accelerator": "l4"})
    assert run_pod().returncode == 0
    assert installed()[0] == "cu126"


@pytest.mark.parametrize(("accelerator", "backend"), [("v100", "cu126"), ("mi300x", "rocm7.2")])
def test_release_without_a_suitable_build_is_replaced_by_an_earlier_one(monkeypatch, accelerator, backend):
    install_here(monkeypatch, torch="2.16.0")
    write_program("bin/nvidia-smi", "echo 7.0, 580.65.06")
    write(ada={**skypilot(), "accelerator": accelerator})
    run_setup()
    assert installed() == (backend, "torch<2.15", ".")


def test_amd_jobs_get_a_suitable_image_or_a_warning():
    def warnings(**fields):
        return "\n".join(write(**fields)["warnings"])

    on_kubernetes = skypilot(task={"resources": {"infra": "k8s/west"}})
    write(ada={**on_kubernetes, "accelerator": "mi300x"})
    assert task()["resources"]["image_id"].startswith("docker:rocm/")
    on_oci = {"accelerator": "mi300x", "processes": 8, "region": "oci:us-chicago-1"}
    assert "amdgpu driver" in warnings(ada={**skypilot(), **on_oci})
    assert "amdgpu driver" not in warnings(
        ada={**skypilot(task={"resources": {"image_id": "mine"}}), **on_oci}
    )
    amd = {**kubernetes(), "accelerator": "mi300x"}
    assert "both use the image moe:1" in warnings(ada=amd, bob={**kubernetes(), "accelerator": "h100"})
    assert "both use" not in warnings(ada=amd, bob={**kubernetes(image="moe:cuda"), "accelerator": "h100"})


def write_for_model(config, ada):
    Path("model").mkdir(exist_ok=True)
    Path("model/config.json").write_text(json.dumps(config))
    Path("model/model.safetensors").touch()
    path = write_recipe(ada)
    path.write_text(yaml.safe_dump({**yaml.safe_load(path.read_text()), "model": {"pretrained": "./model"}}))
    write_jobs(path, ["train.remote_storage=/saved"])


QWEN3_5 = {"model_type": "qwen3_5_moe", "text_config": {"model_type": "qwen3_5_moe_text"}}


@pytest.mark.parametrize(
    ("config", "accelerator", "package"),
    [
        (QWEN3_5, "h100", ".[hybrid]"),
        ({"model_type": "nemotron_h"}, "mi300x", ".[hybrid]"),
        ({"model_type": "qwen3_moe"}, "h100", "."),
        (QWEN3_5, "v100", "."),
        (QWEN3_5, "cpu", "."),
    ],
)
def test_hybrid_models_get_their_kernels_on_gpus_that_run_them(config, accelerator, package):
    write_for_model(config, {**skypilot(), "accelerator": accelerator})
    assert run_setup().returncode == 0
    assert installed()[2] == package


def test_tokenizer_with_its_own_code_gets_tiktoken():
    path = write_recipe(skypilot())
    fields = yaml.safe_load(path.read_text())
    fields["data"]["trust_remote_code"] = True
    path.write_text(yaml.safe_dump(fields))
    write_jobs(path)
    run_setup()
    assert installed()[2] == ".[tiktoken]"


def test_model_that_only_the_machines_have_gets_the_kernels():
    ada = {**skypilot(provided_paths=["/models"]), "accelerator": "h100"}
    path = write_recipe(ada)
    path.write_text(
        yaml.safe_dump({**yaml.safe_load(path.read_text()), "model": {"pretrained": "/models/a"}})
    )
    write_jobs(path)
    run_setup()
    assert installed()[2] == ".[hybrid]"


def test_job_does_not_start_without_its_kernels():
    write_for_model(QWEN3_5, {**skypilot(), "accelerator": "h100"})
    assert run_setup(UNAVAILABLE="hybrid").returncode != 0
    start = kubernetes(image=None, provided_paths=["text.txt", "model"])
    write_for_model(QWEN3_5, {**start, "accelerator": "h100"})
    assert run_pod(UNAVAILABLE="hybrid").returncode == 1  # the Job retries, whatever uv's code was
    assert not Path("started").exists()
    assert run_pod().returncode == 0
    assert Path("started").exists()
