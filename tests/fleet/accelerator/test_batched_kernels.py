"""The batched copies, checksums and sums that only an accelerator uses equal their plain forms."""

from unittest import mock

import pytest
import torch

from moe_fragment.runtime.monitoring import weight_checksums
from moe_fragment.sync import batched_copies
from tests.fleet.finetuning import finetune_recipe, save_base
from tests.fleet.train.test_weight_corruption import QUANTIZED, check_flips_are_logged
from tests.simulated_accelerator import trace
from tests.train.runs import run_on

pytestmark = pytest.mark.slow


def check_copies(rank):
    device = torch.device(rank.place.device)
    values = torch.arange(20.0)
    parts = [torch.empty(5, device=place) for place in (device, "cpu", device, "cpu")]
    batched_copies.scatter(values, parts)
    with trace() as events:
        joined = batched_copies.concatenate(parts, device)
    assert not events.waits
    tensors = [joined[:3].byte(), joined.sum().double(), values[:2], joined.view(4, 5), joined[:0]]
    with mock.patch.object(batched_copies, "STAGING_BYTES", 40):
        copies = list(batched_copies.to_host(tensors))
    assert torch.equal(joined.cpu(), values)
    torch.testing.assert_close(copies, [tensor.cpu() for tensor in tensors], rtol=0, atol=0)


def check_checksums(rank):
    generator = torch.Generator().manual_seed(0)
    tensors = {
        f"{dtype} {size} {index}": (100 * torch.rand(size, generator=generator)).to(dtype).to(device)
        for index, device in enumerate(["cpu", *[rank.place.device] * 20])
        for dtype in (torch.float32, torch.bfloat16, torch.uint8)
        for size in (0, 7, 1024, 2**16)
    }
    torch.accelerator.reset_peak_memory_stats()
    with mock.patch.multiple(weight_checksums, _SMALL_BYTES=2**12, _STACK_BYTES=2**14), trace() as events:
        (actual,) = weight_checksums.read_checksums(weight_checksums.Checksums(tensors))
    # Every result may occupy an allocator block, but no tensor of the largest kind is copied.
    assert torch.accelerator.max_memory_allocated() - torch.accelerator.memory_allocated() < 2**17
    assert len(events.waits) == 1
    integers = {name: weight_checksums.as_integers(tensor) for name, tensor in tensors.items()}
    assert actual == {name: int(words.sum(dtype=words.dtype)) for name, words in integers.items()}


@pytest.mark.parametrize("check", [check_copies, check_checksums])
def test_matches_the_plain_form(fleets, check):
    fleets(2, 1, simulated=True).run(check)


def train_step(rank, recipe, *, counts_on_device):
    """Run a script's loop, in which one micro-batch has no targets. Return the step and the master weights."""
    with run_on(rank, recipe) as run:
        for step in run.fleet.single_step():
            with step:
                for count, batch in zip((3, 0, 5), step.batches(), strict=True):
                    logits = run.fleet.backend.wrapped(input_ids=batch.input_ids.to(rank.place.device)).logits
                    loss = logits[0, :count].float().square().mean()
                    tokens = torch.tensor(count, device=loss.device) if counts_on_device else count
                    with trace() as events:
                        step.backward(loss, tokens)
                    assert not [wait for wait in events.waits if "moe_fragment/runtime" in wait.line]
        return step, torch.cat(run.fleet._loop.executor.shards.masters()).detach().cpu()


def check_accumulation(rank, recipe):
    step, weights = train_step(rank, recipe, counts_on_device=True)
    plain, plain_weights = train_step(rank, {**recipe, "name": "plain"}, counts_on_device=False)
    assert step.committed
    assert step.report.tokens == 3 * 8
    assert step.loss == plain.loss
    assert torch.equal(weights, plain_weights)


def test_token_counts_on_the_device_train_like_integers(fleets, tmp_path):
    recipe = finetune_recipe(
        tmp_path,
        save_base(tmp_path / "base"),
        zero="zero1-bf16",
        global_batch_size=10,
        gradient_accumulation_steps=3,
    )
    fleets(2, 1, simulated=True).run(check_accumulation, recipe)


def test_flipped_bits_are_logged_with_offloaded_master_weights(fleets, tmp_path):
    base = save_base(tmp_path / "base")
    recipe = finetune_recipe(tmp_path, base, QUANTIZED, steps=7, zero="zero2-offload-fp32")
    check_flips_are_logged(fleets(2, 1, simulated=True), recipe)
