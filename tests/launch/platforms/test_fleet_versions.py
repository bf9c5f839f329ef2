"""All clusters of a fleet get versions with which they can join, or nothing is rented."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from moe_fragment.launch.platforms.jobs import write_jobs
from tests.fleet.platforms import BASH
from tests.launch.platforms.test_installation import installed, run, run_setup, write_program
from tests.launch.platforms.test_installation import machine as machine
from tests.launch.platforms.test_jobs import (
    LOCKED,
    install_here,
    kubernetes,
    skypilot,
    task,
    write,
    write_recipe,
)
from tests.launch.platforms.test_jobs import project as project

RENTED_H100 = {**skypilot(), "accelerator": "h100"}
HOSTS = {"processes": None, "hosts": [{"host": "b1", "slots": 2}]}


def install_on(cluster, reported):
    """Return the backend and the requirement for torch of a machine whose `nvidia-smi` prints `reported`."""
    write_program("bin/nvidia-smi", f"echo '{reported}'")
    assert run([BASH, "-c", task(cluster)["setup"]]).returncode == 0
    return installed()[:2]


def version_warnings(**clusters):
    return [warning for warning in write(**clusters)["warnings"] if "install" in warning]


@pytest.mark.parametrize(
    ("accelerator", "reported", "backend", "torch"),
    [
        ("h100", "9.0, 570.148.08", "cu126", "torch<2.15"),
        ("v100", "7.0, 580.65.06", "cu126", "torch<2.15"),
        ("p100", "6.0, 535.230.02", "cu126", "torch<2.15"),
        ("RTX-A5000", "8.6, 580.65.06", None, "torch<2.15"),
        ("mi300x", "", "rocm7.2", "torch<2.15"),
        ("cpu", "", None, "torch<2.15"),
        ("b200", "10.0, 570.148.08", "cu128", "torch<2.12"),
        ("gb200", "10.0, 580.65.06", None, "torch<2.12"),
        ("RTX-PRO-6000", "12.0, 570.148.08", "cu128", "torch<2.12"),
        ("RTX-5080", "12.0, 570.148.08", "cu128", "torch<2.12"),
    ],
)
def test_all_jobs_install_one_release(monkeypatch, accelerator, reported, backend, torch):
    install_here(monkeypatch, torch="2.16.0")
    assert version_warnings(ada=RENTED_H100, bob={**skypilot(), "accelerator": accelerator}) == []
    assert install_on("bob", reported) == (backend, torch)
    assert install_on("ada", "9.0, 580.65.06") == (None, torch)
    assert install_on("ada", "9.0, 570.148.08") == ("cu126", torch)


@pytest.mark.parametrize(("nodes", "torch"), [(1, "torch==2.16.0"), (2, "torch<2.12")])
def test_only_a_single_machine_has_no_limit(monkeypatch, nodes, torch):
    install_here(monkeypatch, torch="2.16.0")
    path = write_recipe({**skypilot(nodes=nodes), "accelerator": "b200"})
    recipe = yaml.safe_load(path.read_text())
    recipe["topology"] = {"clusters": recipe["topology"]["clusters"][:1]}
    path.write_text(yaml.safe_dump(recipe))
    write_jobs(path)
    assert install_on("ada", "10.0, 580.65.06") == (None, torch)


@pytest.mark.parametrize(("bob", "is_adopted"), [({}, True), (HOSTS, True), (skypilot(), False)])
def test_jobs_adopt_the_libraries_of_own_machines(monkeypatch, bob, is_adopted):
    install_here(monkeypatch, transformers="5.24.0", deepspeed="0.20.99+abc")
    write(ada=RENTED_H100, bob=bob)
    assert run_setup().returncode == 0
    arguments = Path("installed").read_text().splitlines()
    assert ({"transformers==5.24.0", "deepspeed==0.20.99"} <= set(arguments)) == is_adopted
    assert ("constraints.txt" in arguments) != is_adopted  # its pins would conflict
    assert "-c constraints.txt" in task()["setup"]


@pytest.mark.parametrize(
    ("versions", "message"),
    [
        ({"torch": "2.16.0"}, "install 2.14, the newest release for the h100 of cluster ada with any driver"),
        ({"torch": "2.16.0+cpu"}, "run `pip install 'torch<2.15'`"),
        ({"torch": "2.10.0"}, "cannot install this machine's torch 2.10.0"),
        ({"transformers": "5.27.0.dev0"}, f"run `pip install transformers=={LOCKED['transformers']}`"),
        ({"deepspeed": "0.18.0"}, f"run `pip install deepspeed=={LOCKED['deepspeed']}`"),
        ({"moe_fragment": "0.0.1"}, "cluster bob runs on this machine with moe_fragment 0.0.1"),
    ],
)
def test_conflict_with_this_machine_is_reported_with_its_remedy(monkeypatch, versions, message):
    install_here(monkeypatch, **versions)
    (warning,) = version_warnings(ada=RENTED_H100)
    assert message in warning


@pytest.mark.parametrize("torch", ["2.14.1+cu126", "2.13.0a0+b558c98.nv26.7"])
def test_patch_release_or_pre_release_here_is_no_conflict(monkeypatch, torch):
    install_here(monkeypatch, torch=torch)
    assert version_warnings(ada=RENTED_H100) == []


@pytest.mark.parametrize(("bob", "place"), [(HOSTS, "its hosts"), (kubernetes(), "its image")])
def test_clusters_with_unknown_versions_get_a_warning(monkeypatch, bob, place):
    install_here(monkeypatch, torch="2.16.0")
    (warning,) = version_warnings(ada=RENTED_H100, bob=bob)
    assert warning.startswith(
        f"cluster bob can join only with torch 2.14, transformers {LOCKED['transformers']}"
    )
    assert warning.endswith(place)
