"""After the last sync, the global weights lack nothing that was trained, although the other syncs were compressed."""

from __future__ import annotations

import pytest
import torch

from moe_fragment.codecs import parse_codec
from moe_fragment.sync import AsynchronousSync, Policy, Rounds
from tests.fabric.pair import fabrics, together
from tests.sync.copies import AVERAGE, SIZES, Copy, stored, synced
from tests.sync.test_asynchronous import wait_for_reply

TOKENS_C = (10.0, 30.0)
STEPS_CSN = torch.randn(2, 16, 32, generator=torch.Generator().manual_seed(0))
"""What each step adds to each cluster's weights."""


def trained(steps):
    return 0.25 * STEPS_CSN[0, :steps].sum(0) + 0.75 * STEPS_CSN[1, :steps].sum(0)


def train(fabric, copy, sync, first, last, *, ends=True):
    for step in range(first, last + 1):
        copy.flat += STEPS_CSN[fabric.cluster, step - 1]
        sync.after_step(step, TOKENS_C[fabric.cluster], last=ends and step == last)


@pytest.mark.parametrize("steps", [8, 9])
@pytest.mark.parametrize(("codec", "fragments"), [("sign", 1), ("int2", 2)])
def test_finished_and_extended_runs_lack_nothing(codec, fragments, steps):
    def run(fabric):
        copy = Copy(SIZES, 0.0)
        rounds = Rounds(every=4, outer=AVERAGE, check_every=1)
        sync = synced(fabric, copy, rounds, fragments=fragments, codec=codec, error_feedback=1.0)
        train(fabric, copy, sync, 1, steps)
        finished = copy.flat.clone()
        assert not stored(sync)["error_feedback"].any()
        train(fabric, copy, sync, steps + 1, 16)
        return finished, copy.flat

    for finished, extended in together(fabrics(2), run):
        torch.testing.assert_close(finished, trained(steps))
        torch.testing.assert_close(extended, trained(16))


def test_residual_counts_even_if_its_cluster_has_not_trained_since():
    def run(fabric):
        copy = Copy(SIZES, 0.0)
        sync = synced(fabric, copy, Rounds(every=4, outer=AVERAGE), codec="sign", error_feedback=1.0)
        train(fabric, copy, sync, 1, 8, ends=False)
        assert not torch.allclose(copy.flat, trained(8), atol=0.1)
        (report,) = sync.after_step(8, 0.0, last=True)
        assert report.contributors == ()
        return copy.flat

    for flat in together(fabrics(2), run):
        torch.testing.assert_close(flat, trained(8))


def test_sparse_codec_keeps_its_residual_out_of_the_model():
    """The clusters learn one target. While it is withheld, they learn it again, and their residuals pile up."""
    target = torch.linspace(1, 2, 32)

    def run(fabric):
        copy = Copy(SIZES, 0.0)
        codec = [{"topk": {"k": 1, "block": 32}}]
        sync = synced(fabric, copy, Rounds(every=1, outer=AVERAGE), codec=codec, error_feedback=1.0)
        for step in range(1, 5):
            copy.flat.copy_(target)
            sync.after_step(step, 10, last=step == 4)
        return copy.flat, stored(sync)["error_feedback"]

    for flat, residual in together(fabrics(2), run):
        assert flat.count_nonzero() <= 4
        assert residual.norm() > 3 * target.norm()


def test_asynchronous_run_lacks_nothing():
    def run(fabric):
        copy = Copy(SIZES, 0.0)
        options = {"masters": copy.masters, "publish": copy.publish, "codec": parse_codec("sign")}
        sync = AsynchronousSync(
            [copy.vector(fabric, SIZES)], Policy(AVERAGE), every=2, error_feedback=1.0, **options
        )
        sync.begin(0)
        for step in range(1, 10):
            copy.flat += STEPS_CSN[0, step - 1]
            sync.after_step(step, 10, last=step == 9)
            wait_for_reply(sync)
        return copy.flat

    (flat,) = together(fabrics(1), run)
    torch.testing.assert_close(flat, STEPS_CSN[0, :9].sum(0))
