"""Pre-launch checks are fast, do not import torch, and reject only runs that cannot work."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from moe_fragment.doctor import before_start, compare
from moe_fragment.launch import launch
from moe_fragment.launch.join import join
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Host
from tests.doctor.bed import Bed
from tests.launch.test_processes import keep_handlers
from tests.patience import scale_timeout
from tests.train.runs import load

QUICK = """
import sys, time
from moe_fragment import Recipe
from moe_fragment.doctor import before_start
recipe, messages = Recipe.load(sys.argv[1]), []
before_start(recipe, say=messages.append)
began = time.perf_counter()
before_start(recipe, say=messages.append)
heavy = [name for name in ("torch", "transformers", "deepspeed", "numpy", "pyarrow") if name in sys.modules]
print(messages, heavy, time.perf_counter() - began)
"""


def write_recipe(bed: Bed) -> Path:
    path = bed.home / "recipe.yaml"
    path.write_text(yaml.safe_dump(bed.recipe))
    return path


def test_quick_checks_avoid_heavy_imports(bed: Bed) -> None:
    result = subprocess.run(
        [sys.executable, "-c", QUICK, str(write_recipe(bed))], capture_output=True, text=True
    )
    output, heavy, took_s = result.stdout.rsplit(maxsplit=2)
    assert (output, heavy) == ("[]", "[]"), result.stderr
    assert float(took_s) < scale_timeout(0.2)


def test_launch_fails_before_starting_any_process(bed: Bed) -> None:
    (bed.home / "text.txt").write_text("")
    with keep_handlers(), pytest.raises(ConfigError, match="text.txt is empty; copy the data again"):
        launch(write_recipe(bed), [], quiet=True)
    assert not (bed.home / "run").exists()


def test_join_fails_before_contacting_the_coordinator(bed: Bed) -> None:
    bed.torch(None)
    bed.cluster(accelerator="h100")
    with keep_handlers(), pytest.raises(ConfigError, match="is built for CPUs only"):
        join(write_recipe(bed), "ada", coordinator="127.0.0.1:1", quiet=True)


def test_warnings_are_reported_without_failing(bed: Bed) -> None:
    bed.gpus(driver="550.54.14")  # may work with forward compatibility
    output: list[str] = []
    before_start(load(bed.recipe), say=output.append)
    assert len(output) == 1
    assert output[0].startswith("warning: the NVIDIA driver 550.54.14 is too old")


def test_explicit_hosts_override_the_topology(bed: Bed) -> None:
    """Two GPUs here are too few for three ranks, unless one of them runs elsewhere."""
    bed.gpus(2, ranks=3)
    hosts = [Host(host="127.0.0.1", slots=2), Host(host="127.0.0.2", slots=1)]
    before_start(load(bed.recipe), "ada", hosts, say=None)
    with pytest.raises(ConfigError, match="3 ranks here need a GPU each"):
        before_start(load(bed.recipe), "ada", (), say=None)


def test_remote_clusters_are_not_checked_locally(bed: Bed) -> None:
    """Their data is on their own hosts, whose names may be ssh aliases."""
    bed.on_hosts("127.0.0.1")
    (bed.home / "text.txt").write_text("")
    bed.patch.setattr(socket, "getaddrinfo", None)
    before_start(load(bed.recipe), say=None)
    with pytest.raises(ConfigError, match="text.txt is empty"):
        before_start(load(bed.recipe), "ada", say=None)


def test_hosts_are_compared() -> None:
    def answer(host: str, time_s: float, **versions: str) -> dict[str, object]:
        return {"host": host, "time_s": time_s, "facts": {"versions": {"torch": "2.13.0", **versions}}}

    alike = [answer("one", 100.0), answer("two", 107.0)]
    assert compare([alike[0], answer("two", 100.0, torch="2.13.1+cu126")], [100.0, 100.0]) == []
    assert compare(alike, [100.1, 107.3]) == []
    result = compare([*alike, answer("three", 40.0, torch="2.12.1")], [100.1, 107.3, 100.0])
    assert [finding.severity for finding in result] == ["error", "warning"]
    assert result[0].message.startswith("two has torch 2.13.0, three has 2.12.1")
    assert result[1].message.startswith("the clock of one is 59.9 s ahead of that of three")


def test_findings_name_their_host(bed: Bed) -> None:
    bed.cluster(processes=1)
    bed.recipe["out"] = "/proc/runs"
    (result,) = bed.diagnose().as_json()["findings"]
    assert (result["host"], result["check"], result["severity"]) == (
        socket.gethostname(),
        "run directory",
        "error",
    )
