"""Adds a Python package to an export, which teaches vLLM the FragmentMoe architecture."""

from __future__ import annotations

import shutil
from pathlib import Path

from moe_fragment._version import __version__
from moe_fragment.export import model_code

DIRECTORY = "vllm_plugin"
_PACKAGE = "vllm_fragment_moe"
_PROJECT = f"""\
[build-system]
requires = ["flit_core>=3.2"]
build-backend = "flit_core.buildapi"

[project]
name = "{_PACKAGE}"
version = "{__version__}"
description = "The FragmentMoe architecture for vLLM"

[project.entry-points."vllm.general_plugins"]
fragment_moe = "{_PACKAGE}:register"
"""
_REGISTRATION = f'''\
"""Registers FragmentMoe with vLLM, which imports the model only when it is needed."""


def register() -> None:
    from vllm import ModelRegistry

    ModelRegistry.register_model("FragmentMoeForCausalLM", "{_PACKAGE}.model:FragmentMoeForCausalLM")
'''


def write_vllm_plugin(out: Path) -> Path:
    """Write the plugin below the export `out`, and return the directory that pip can install."""
    package = out / DIRECTORY / _PACKAGE
    package.mkdir(parents=True, exist_ok=True)
    (package.parent / "pyproject.toml").write_text(_PROJECT, encoding="utf-8")
    (package / "__init__.py").write_text(_REGISTRATION, encoding="utf-8")
    shutil.copyfile(Path(model_code.__file__).with_name(f"{_PACKAGE}.py"), package / "model.py")
    return package.parent
