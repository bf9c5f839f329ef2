"""Moved modules stay importable under their released paths."""

import importlib

import pytest

from moe_fragment._aliases import MOVED


@pytest.mark.parametrize(("released", "current"), MOVED.items())
def test_released_path_is_the_current_module(released, current):
    package, _, name = released.rpartition(".")
    module = importlib.import_module(current)
    assert importlib.import_module(released) is module
    assert getattr(importlib.import_module(package), name) is module
    assert module.__spec__.name == current


def test_moved_trainer_modules_are_attributes_before_they_are_imported(monkeypatch):
    train = importlib.import_module("moe_fragment.train")
    monkeypatch.delitem(vars(train), "shelf", raising=False)
    assert train.shelf is importlib.import_module("moe_fragment.checkpoint.retention")
