"""`generate` and `FleetManager.inference` on a divided model, compared with one process."""

import contextlib
from itertools import chain
from unittest import mock

import pytest
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from moe_fragment import ModelUnavailableError, RunLog
from moe_fragment.run_directory import saved_steps
from tests.fleet.faults import Drop, StepTrace, inject_disconnect
from tests.fleet.train import test_manager
from tests.fleet.train.test_manager import (
    SIZES,
    TOKENS,
    assert_matches,
    build_model,
    loss_and_tokens,
    prepared,
)
from tests.sdpa import ALL, WITHOUT_CUDNN, default_backends, enabled_backends, record_backends

reference = test_manager.reference


def generated_logits(model, index):
    """Generate greedily. The lengths of the prompt and of the answer depend on `index`."""
    prompt = TOKENS[index : index + 1, : 3 + index]
    output = model.generate(
        input_ids=prompt,
        attention_mask=torch.ones_like(prompt),
        max_new_tokens=(3, 1, 5, 2)[index],
        output_logits=True,
        return_dict_in_generate=True,
    )
    return torch.cat(output.logits)


def assert_generates_like(model, whole, index):
    torch.testing.assert_close(
        generated_logits(model, index), generated_logits(whole, index), atol=1e-5, rtol=0
    )


def index_of(rank):
    return 2 * rank.place.cluster + rank.place.rank


def run_step(step, model):
    with step:
        for batch in step.batches():
            step.backward(*loss_and_tokens(model, batch))


def disconnect(rank, exchange):
    return inject_disconnect(rank, Drop(cluster=1, rank=0, index=exchange), StepTrace())


def generate_unevenly(rank, home, sections):
    whole = build_model().eval()
    index = index_of(rank)
    with prepared(rank, home, sections) as (fleet, model):
        assert_generates_like(model.module, whole, index)
        with fleet.inference():
            if index == 1:
                assert_generates_like(model.module, whole, 2)
        with fleet.inference():
            assert_generates_like(model.module, whole, index)
            torch.distributed.barrier()  # like the Trainer, which gathers its predictions
            for batch in TOKENS[:index, None]:
                torch.testing.assert_close(model(batch).logits, whole(batch).logits)
        with fleet.inference():
            if index == 2:
                with torch.autocast("cpu", torch.bfloat16):
                    logits = model(TOKENS[:1]).logits
                torch.testing.assert_close(logits.float(), whole(TOKENS[:1]).logits, atol=0.02, rtol=0)
        assert model.module.training
        assert model.module.fragmented.routes_locally == bool(sections)


@pytest.mark.parametrize("sections", [{}, {"experts": {"exchange": "replicas"}}], ids=["tokens", "replicas"])
def test_ranks_that_finish_early_keep_serving(fleets, tmp_path, sections):
    fleets(*SIZES).run(generate_unevenly, tmp_path, sections)


def generate_alone(rank, home):
    with prepared(rank, home, {"placement": {"policy": "replicated"}}) as (_, model):
        if index_of(rank) == 0:
            assert_generates_like(model.module, build_model().eval(), 0)


def test_a_rank_with_the_whole_model_generates_alone(fleets, tmp_path):
    fleets(*SIZES).run(generate_alone, tmp_path)


def observe_attention_backends(rank, home):
    def backends_of(function, *arguments):
        with record_backends() as calls:
            function(*arguments)
        return set(calls)

    with default_backends():
        with prepared(rank, home, {}, steps=2) as (fleet, model):
            assert backends_of(generated_logits, model.module, 0) == {WITHOUT_CUDNN}
            for step in fleet.steps():
                assert backends_of(run_step, step, model) == {ALL if step.index else WITHOUT_CUDNN}
                if step.index == 0:
                    _logger, evaluator, _trace = fleet.callbacks
                    assert backends_of(evaluator.evaluate) == {WITHOUT_CUDNN}
                    torch.backends.cuda.enable_cudnn_sdp(True)  # for training only
                    assert backends_of(generated_logits, model.module, 0) == {WITHOUT_CUDNN}
            selected = frozenset([SDPBackend.CUDNN_ATTENTION, SDPBackend.MATH])
            with sdpa_kernel([*selected]):
                assert backends_of(generated_logits, model.module, 0) == {selected}
        with prepared(rank, home / "again", {}):
            assert enabled_backends() == WITHOUT_CUDNN
        assert enabled_backends() == ALL


def test_attention_avoids_cudnn_unless_the_script_selects_it(fleets, tmp_path):
    fleets(*SIZES).run(observe_attention_backends, tmp_path)


def generate_through_failures(rank, home):
    whole = build_model().eval()
    with prepared(rank, home, {}) as (fleet, model):
        for exchange in range(7, 11):  # a round, a dispatch, a combine and a vote, with a filled KV cache
            with disconnect(rank, exchange):
                assert_generates_like(model.module, whole, index_of(rank))
        committed = []
        for step in fleet.steps():
            if step.index == 1:
                with disconnect(rank, 4) if all(committed) else contextlib.nullcontext():
                    generated_logits(model.module, index_of(rank))
            run_step(step, model)
            committed.append(step.committed)
        return committed


@pytest.mark.slow
def test_failed_exchanges_change_neither_logits_nor_training(fleets, tmp_path, reference):
    for committed in chain(*fleets(*SIZES).run(generate_through_failures, tmp_path)):
        assert committed[:3] == [True, False, True]
    assert_matches(tmp_path, reference)


def fail_outside_steps(rank, home):
    with prepared(rank, home, {}) as (fleet, model):

        def sample_without_experts():
            with (
                mock.patch.multiple(fleet._loop.replicas, problem="no backup"),
                mock.patch.object(fleet._loop.replicas, "update"),
            ):
                generated_logits(model.module, 0)

        fleet.callbacks[-1].evaluate = sample_without_experts
        for step in fleet.steps():
            run_step(step, model)
            if step.index == 0:
                with (
                    disconnect(rank, 0),
                    model.module.fragmented.micro_batch(0, counted=False),
                    pytest.raises(ModelUnavailableError, match="fleet.inference"),
                ):
                    model(TOKENS[:1])
                assert 1 in saved_steps(fleet.directory)
            if step.index == 2:
                with pytest.raises(ModelUnavailableError, match="no backup"):
                    sample_without_experts()
                assert 3 in saved_steps(fleet.directory)


def test_unusable_logits_raise_and_training_continues(fleets, tmp_path, reference):
    fleets(*SIZES).run(fail_outside_steps, tmp_path)
    assert_matches(tmp_path, reference)
    assert "not_evaluated" in set(RunLog(tmp_path / "run").events.kind)
