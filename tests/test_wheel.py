"""An installed wheel works from an empty directory without access to the checkout."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

import pytest

from moe_fragment import __version__
from tests.train.runs import ROOT

SOURCES = (
    "pyproject.toml",
    "setup.py",
    "README.md",
    "LICENSE",
    "moe_fragment",
    "recipes",
    "ds_configs",
    "notebooks",
)
SHIPPED = """
import moe_fragment
from moe_fragment.settings.recipe import Recipe
from moe_fragment.shipped import home, shipped
from moe_fragment.topology import Topology
configs = [f"deepspeed={name}" for name in shipped("DeepSpeed configuration") if "pipeline" not in name]
for config in configs:
    if "tensor" in config:  # needs a cluster of two ranks, and a peer with the same dtype
        peer = f"deepspeed.config=zero2-{config[-4:]}"
        Recipe.load("tensor-parallel", [peer, config.replace("=", ".clusters.alpha=")])
    else:
        Recipe.load("demo", [config])
for name in (*shipped("recipe"), "own"):
    Recipe.load(name, ["deepspeed=zero3-fp32"])
for name in shipped("topology"):
    Topology.load(name)
print(moe_fragment.__file__, home())
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel as `pip install` does, and return the directory of its files."""
    home = tmp_path_factory.mktemp("wheel")
    source = home / "source"  # setuptools leaves folders behind where it builds
    source.mkdir()
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(
                ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "runs", "exports")
            )
        else:
            shutil.copy(ROOT / name, source)
    options = ("--quiet", "--no-deps", "--no-build-isolation", "--no-index", "--wheel-dir", str(home))
    built = subprocess.run(
        [sys.executable, "-m", "pip", "wheel", *options, str(source)], capture_output=True, text=True
    )
    assert built.returncode == 0, built.stderr
    (wheel,) = home.glob("*.whl")
    assert wheel.name == f"moe_fragment-{__version__}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as file:
        file.extractall(home / "site")
    return home / "site"


def run(installed: Path, where: Path, *words: str) -> str:
    """Run a command from the installed wheel and return its output."""
    done = subprocess.run(
        [sys.executable, *words],
        capture_output=True,
        text=True,
        cwd=where,
        env=os.environ | {"PYTHONPATH": str(installed)},
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def test_wheel_contains_the_shipped_files(installed: Path, tmp_path: Path) -> None:
    run(installed, tmp_path, "-m", "moe_fragment.cli", "init", "own")
    assert run(installed, tmp_path, "-c", SHIPPED).split() == [
        str(installed / "moe_fragment" / "__init__.py"),
        str(installed / "moe_fragment" / "shipped"),
    ]
    inside = {str(path.relative_to(installed)) for path in installed.rglob("*") if path.is_file()}
    beside = {
        path for path in inside if not path.startswith(("moe_fragment/", f"moe_fragment-{__version__}."))
    }
    assert not beside, "a wheel must not put anything else beside the package"
    data = [path for path in (ROOT / "moe_fragment").rglob("*.*") if path.suffix in (".yaml", ".html", ".js")]
    assert {str(path.relative_to(ROOT)) for path in data} <= inside
    assert "moe_fragment/shipped/notebooks/recorded/three-clusters/spot/load.bin" in inside


PLAIN = """
import sys
sys.modules["moe_fragment"] = None  # whoever imports it fails
from transformers import AutoModelForCausalLM, AutoTokenizer
model, tokenizer = (kind.from_pretrained("exported") for kind in (AutoModelForCausalLM, AutoTokenizer))
written = model.generate(**tokenizer("The ", return_tensors="pt"), max_new_tokens=5, min_new_tokens=5)
print(written.shape[1] - len(tokenizer("The ").input_ids))
"""


@pytest.mark.timeout(300)
def test_demo_trains_and_loads_in_plain_transformers(installed: Path, tmp_path: Path) -> None:
    command = ("-m", "moe_fragment.cli")
    words = ("demo", "train.steps=2", "fabric.emulate=false", "--json", "--quiet")
    outcome: dict[str, Any] = json.loads(run(installed, tmp_path, *command, *words))
    assert (outcome["run_dir"], outcome["steps"]) == ("runs/demo", 2)
    run(installed, tmp_path, *command, "export", "runs/demo", "--out", "exported")
    assert run(installed, tmp_path, "-c", PLAIN) == "5\n"
