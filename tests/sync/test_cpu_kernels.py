"""The fused CPU loops give the same bits as PyTorch's operators, which take over without a compiler."""

from __future__ import annotations

import math
import shutil
from collections.abc import Callable
from typing import Any

import pytest
import torch

from moe_fragment.codecs import chunks, cpu_kernels, parse_codec
from moe_fragment.fabric import Fabric
from moe_fragment.sync import OuterSGD, Rounds, checksum
from moe_fragment.sync.merge import decoded_mean
from moe_fragment.sync.norms import square_norm
from tests.codecs.test_chunks import gaussian
from tests.fabric.pair import fabrics, together
from tests.patience import scale_timeout
from tests.sync.copies import Copy, stored, synced

SIZE = 5003
Both = Callable[[Callable[[], Any]], tuple[Any, Any]]


@pytest.fixture
def both(monkeypatch: pytest.MonkeyPatch) -> Both:
    """Return a function that computes a result with the fused loops, and again without a compiler."""
    if shutil.which("cc") is None:
        pytest.skip("needs a C compiler")
    monkeypatch.setattr(cpu_kernels, "MIN_ELEMENTS", 1)
    monkeypatch.setattr(cpu_kernels, "_BUILD_TIMEOUT_S", scale_timeout(60))
    monkeypatch.setattr(chunks, "CHUNK_ELEMENTS", 1024)
    monkeypatch.setenv("CC", "cc")

    def run(compute: Callable[[], Any]) -> tuple[Any, Any]:
        assert cpu_kernels.kernels_for(torch.ones(1)) is not None
        fused = compute()
        monkeypatch.setenv("CC", "no-such-compiler")
        assert cpu_kernels.kernels_for(torch.ones(1)) is None
        return fused, compute()

    return run


def bits(*tensors: torch.Tensor) -> torch.Tensor:
    return torch.cat([tensor.view(torch.uint8) for tensor in tensors])


@pytest.mark.parametrize(("spec", "decay"), [(None, None), ("fp4", None), ("fp4", 0.9), ("topk", 0.9)])
def test_outer_steps_and_their_statistics(both: Both, spec: Any, decay: float | None) -> None:
    def run(fabric: Fabric) -> tuple[torch.Tensor, list[float | None]]:
        copy, rounds = Copy({"w": SIZE}), Rounds(every=1, outer=OuterSGD(0.7, 0.9), mix=0.3, check_every=1)
        sync = synced(fabric, copy, rounds, codec=spec, error_feedback=decay)
        for step in (1, 2):
            copy.flat += gaussian(SIZE, 3 * step + fabric.cluster)
            (report,) = sync.after_step(step, 1 + fabric.cluster)
        assert report.outcome == "merged"
        statistics = [report.distance, report.cosine, report.codec_error if spec else 0.0, report.change]
        return bits(copy.flat, *stored(sync).values()), statistics

    for fused, plain in zip(*both(lambda: together(fabrics(3), run)), strict=True):
        assert torch.equal(fused[0], plain[0])
        assert fused[1] == pytest.approx(plain[1], rel=1e-10)


@pytest.mark.parametrize("scale", [0.0, 1e-44, 1e-38, 1e-3, 1.0, 3.4e38])
def test_fp4_at_every_rounding_boundary(both: Both, scale: float) -> None:
    edges = (torch.arange(1, 255, dtype=torch.int32) << 22).view(torch.float32)
    magnitudes = torch.cat([edges, edges.nextafter(torch.zeros(())), torch.zeros(1)])
    codec, vector = parse_codec("fp4"), scale * torch.cat([magnitudes, -magnitudes, magnitudes])

    def compute() -> torch.Tensor:
        payloads = {0: codec.encode(vector), 1: codec.encode(vector.flip(0))}
        mean = decoded_mean(codec, payloads, {0: 1, 1: 2}, len(vector))
        return bits(*payloads.values(), codec.decode(payloads[0], len(vector)), mean)

    assert torch.equal(*both(compute))


@pytest.mark.parametrize("value", [1.0, 3e38, math.inf, math.nan])
@pytest.mark.parametrize("span", [slice(1, None), slice(0, 5), slice(0, None, 2)], ids=str)
def test_norm_and_checksum_of_any_view(both: Both, value: float, span: slice) -> None:
    vector = gaussian(SIZE)[span]
    vector[2] = value
    fused, plain = both(lambda: (square_norm(vector), checksum(vector, 30 * 10**9)))
    assert fused[0] == pytest.approx(plain[0], rel=1e-13, nan_ok=True)
    assert fused[1] == plain[1]


@pytest.mark.usefixtures("both")
@pytest.mark.parametrize("value", [-9.0, -math.inf, math.nan, -math.nan])
def test_absmax_finds_non_finite_values(value: float) -> None:
    vector = gaussian(SIZE)
    vector[77] = value
    assert cpu_kernels.kernels_for(vector).absmax(vector) == pytest.approx(abs(value), nan_ok=True)


@pytest.mark.usefixtures("both")
@pytest.mark.parametrize("other", [torch.ones(7), torch.ones(8).half(), torch.ones(16)[::2]])
def test_mismatched_vectors_never_reach_the_loops(other: torch.Tensor) -> None:
    vector = torch.ones(8)
    assert cpu_kernels.kernels_for(vector, other) is None
    with pytest.raises(ValueError, match="expected a contiguous"):
        cpu_kernels.kernels_for(vector).subtract(vector, vector, other)
