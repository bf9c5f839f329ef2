"""Moved modules stay importable under their released paths."""

import importlib

import pytest

from moe_fragment._aliases import MOVED


@pytest.mark.parametrize(("released", "current"), MOVED.items())
def test_released_path_is_the_current_module(released, current):
    package, _, name = released.rpartition(".")
    module = importlib.import_module(current)
    assert getattr(importlib.import_module(package), name) is module
    assert importlib.import_module(released) is module
    assert module.__spec__.name == current
