"""The kernel checks of `doctor --gpu-test` pass, and fail if the operation is wrong."""

import math
import pkgutil
from dataclasses import replace

import pytest
import torch

from moe_fragment.selftest.results import KERNELS
from moe_fragment.selftest.worker.devices import find_devices
from moe_fragment.selftest.worker.kernels import check_kernel

pytestmark = pytest.mark.slow

FAULTS = {
    "grouped_mm": ("experts.kernels.grouped_mlp", lambda out, *_: (out + out.detach()) / 2),
    "batched_mm": ("experts.kernels.TransformersKernel.__call__", lambda out, *_: out * math.nan),
    "selected matmul": (
        "selftest.worker.grouped_matmul.selected_kernel",
        lambda out, *_: replace(out, weight_gradient=lambda *args: 1.1 * out.weight_gradient(*args)),
    ),
    "convolution": (
        "models.attention.documents.Documents.positions_with_gaps",
        lambda out, *_: torch.arange(len(out)),
    ),
    **dict.fromkeys(
        ("gated delta rule", "Kimi delta rule", "Mamba-2"),
        ("models.attention.recurrent.operators.scan_documents", lambda _, scan, inputs, __: scan(*inputs)),
    ),
    "quantized experts": ("experts.quantized_weight.dequantize", lambda out, *_: out * 1.001),
    "attention": ("models.attention.functional._run_kernel", lambda out, *_: (out + out.detach()) / 2),
    "chunked loss": ("models.loss.chunked._linear", lambda out, *_: out * 1.001),
    "AdamW": ("optim.adamw._update", lambda _, weight, *__: weight[-1:].zero_()),
    "optimizers on replicas": ("optim.exact._bmm", lambda out, *_: out + out.clone().normal_()),
    "codecs": ("codecs.codec.Codec.decode", lambda out, *_: out + 1e-6 * out.clone().normal_()),
    "token packing": (
        "codecs.dispatch_quantization.VectorLayout.unpack",
        lambda out, *_: (out[0], out[1].flip(0)),
    ),
    "outer step": ("sync.outer_optimizer.OuterSGD.step_in_place", lambda *_: None),
}
"""For each check, a function of the package and a corruption of its result, given the result and the arguments."""


@pytest.mark.parametrize("name", KERNELS)
def test_check_passes_until_the_operation_is_wrong(name, monkeypatch):
    result = check_kernel(name)
    if name not in FAULTS:
        assert result.status in (["skipped"] if find_devices().kind == "cpu" else ["skipped", "passed"])
        return
    assert result.status == "passed", result
    target, corrupt = FAULTS[name]
    original = pkgutil.resolve_name(f"moe_fragment.{target}")
    monkeypatch.setattr(
        f"moe_fragment.{target}", lambda *args, **kwargs: corrupt(original(*args, **kwargs), *args)
    )
    assert check_kernel(name).status == "failed"
