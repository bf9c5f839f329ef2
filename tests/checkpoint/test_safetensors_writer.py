"""The streaming writer produces the same bytes as the safetensors library."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from moe_fragment.checkpoint.safetensors_writer import _DTYPE_NAMES, SafetensorsWriter


def test_files_are_equal_to_those_of_safetensors(tmp_path: Path) -> None:
    tensors = {"größe|x#3|0": torch.randn(7), "none": torch.empty(3, 0), "one": torch.tensor(1.5)}
    for size, dtype in enumerate(_DTYPE_NAMES):
        tensors |= {f"b{size}": torch.ones(3, size).to(dtype), f"a{size}": torch.zeros(size).to(dtype)}
    save_file(tensors, tmp_path / "theirs", metadata={"format": "pt"})
    outlines = {name: tensor.to("meta") for name, tensor in tensors.items()}
    with SafetensorsWriter(tmp_path / "ours", outlines, {"format": "pt"}) as file:
        for name in reversed(tensors):
            file.write(name, tensors[name])
    assert (tmp_path / "ours").read_bytes() == (tmp_path / "theirs").read_bytes()


def test_views_are_written_as_contiguous_tensors(tmp_path: Path) -> None:
    flat = torch.arange(12.0)
    views = {"part": flat[3:7], "turned": flat.view(3, 4).t()}
    save_file({name: view.contiguous().clone() for name, view in views.items()}, tmp_path / "theirs")
    with SafetensorsWriter(tmp_path / "ours", views) as file:
        for name, view in views.items():
            file.write(name, view)
    assert (tmp_path / "ours").read_bytes() == (tmp_path / "theirs").read_bytes()


def test_unwritten_tensor_is_an_error(tmp_path: Path) -> None:
    with (
        pytest.raises(AssertionError, match="one was not written"),
        SafetensorsWriter(tmp_path / "file", {"one": torch.ones(1)}),
    ):
        pass
