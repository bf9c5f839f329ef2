"""Runs the weight and adapter loaders of a GPU inference server on a CPU, in a process of its own.

The server builds its model twice: from the merged export, and from the base model with the adapter. The products of the
LoRA buffers that its kernels would read are then added to the base weights, which must give the merged weights. No
kernel runs, so packages that only provide kernels are replaced by mocks.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import json
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import torch

Weights = dict[str, torch.Tensor]


class MockPackages(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports the named packages and all their modules as mocks."""

    def __init__(self, *names: str) -> None:
        self._prefixes = tuple(f"{name}." for name in names)

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        if f"{name}.".startswith(self._prefixes):
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec: Any) -> Any:
        return MagicMock(name=spec.name)

    def exec_module(self, module: Any) -> None:
        pass


def compare_all(load: Callable[[list[str]], Weights]) -> None:
    """Read pairs of commands from the JSON file `argv[1]`, and write each pair's error, or "", to `argv[2]`."""
    errors = {}
    for name, (merged, adapter) in json.loads(Path(sys.argv[1]).read_text()).items():
        try:
            with torch.no_grad():
                expected = load(merged)
                assert expected
                torch.testing.assert_close(load(adapter), expected, atol=2e-3, rtol=0)  # fp16
        except Exception:
            errors[name] = traceback.format_exc()
        else:
            errors[name] = ""
    Path(sys.argv[2]).write_text(json.dumps(errors))
