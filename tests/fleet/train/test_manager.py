"""`FleetManager` in a user's loop, compared with the same loop in one process."""

import contextlib
from itertools import chain
from unittest import mock

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM
from transformers.integrations import moe

from moe_fragment import Callback, Evaluator, FleetConfig, FleetManager, RunLog
from moe_fragment.fabric import FAILED
from tests.fleet.harness import topology_of
from tests.train.runs import MODELS, shared_world

SIZES = (2, 1)
STEPS = 6
GLOBAL_BATCH = 12
TOKENS = torch.randint(0, 50, (STEPS * GLOBAL_BATCH, 9), generator=torch.Generator().manual_seed(0))
HELD_OUT = list(TOKENS[:7].split(2))


def build_model():
    torch.manual_seed(0)
    return Qwen3MoeForCausalLM(Qwen3MoeConfig(vocab_size=50, **MODELS["qwen3"]["config"]))


def build_optimizer(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)


def loss_and_tokens(model, batch):
    labels = batch.masked_fill(batch < 15, -100)  # micro-batches differ in their number of targets
    return model(input_ids=batch, labels=labels).loss, (labels[:, 1:] != -100).sum()


@pytest.fixture(scope="module")
def reference():
    model = build_model()
    losses = []
    optimizer, scheduler = build_optimizer(model)
    for batch in TOKENS.split(GLOBAL_BATCH):
        loss, _ = loss_and_tokens(model, batch)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses, loss_and_tokens(model, torch.cat(HELD_OUT))[0].item()


class Trace(Callback):
    def __init__(self):
        self.calls = []

    def post_start(self, resumed_step):
        self.calls.append(("start", resumed_step))

    def post_step(self, step):
        self.calls.append(("step", step.index))

    def post_sync(self, reports):
        self.calls.append(("sync", reports[0].outcome))

    def post_checkpoint(self, path):
        self.calls.append(("checkpoint", path.name))


@contextlib.contextmanager
def prepared(rank, home, sections, steps=STEPS):
    topology = topology_of(SIZES).to_dict()
    settings = {"name": "run", "out": str(home), "script": __file__, "topology": topology}
    config = FleetConfig.from_dict({**settings, "train": {"checkpoint_every": 2}, **sections})
    with shared_world(rank) as world, FleetManager(config, world) as fleet:
        model = DistributedDataParallel(fleet.fragment(build_model()))
        optimizer, scheduler = build_optimizer(model)
        fleet.prepare(
            model,
            optimizer,
            data=DataLoader(TOKENS, batch_size=2),
            steps=steps,
            gradient_accumulation_steps=2,
            lr_scheduler=scheduler,
            max_grad_norm=0.5,
            callbacks=[Evaluator(HELD_OUT, lambda batch: loss_and_tokens(model, batch)), Trace()],
        )
        yield fleet, model


def train(rank, home, sections, stop_after=None, failing_attempt=None):
    attempts = []
    vote = rank.fabric.vote

    def unreliable_vote(outcome, values):
        return vote(FAILED if rank.place.cluster and len(attempts) == failing_attempt else outcome, values)

    with (
        prepared(rank, home, sections) as (fleet, model),
        mock.patch.object(rank.fabric, "vote", unreliable_vote),
    ):
        for step in fleet.steps():
            with step:
                for batch in step.batches():
                    step.backward(*loss_and_tokens(model, batch))
            attempts.append((step.index, step.committed))
            if step.index + 1 == stop_after:
                break
        assert model.module.training
        return attempts, fleet.callbacks[-1].calls


def assert_matches(home, reference):
    log = RunLog(home / "run")
    steps = (
        log.steps.assign(total=log.steps.loss * log.steps.tokens).groupby("step")[["total", "tokens"]].sum()
    )
    assert (steps.total / steps.tokens).tolist() == pytest.approx(reference[0], abs=1e-5)
    assert log.summary()["eval_loss"] == pytest.approx(reference[1], abs=1e-5)
    ranks = log.steps.cluster.map(dict(zip(("ada", "bob"), SIZES, strict=True))).astype(int)
    assert (log.steps.tokens_per_s_per_device * log.steps.step_s * ranks).sum() == pytest.approx(
        TOKENS.numel()
    )
    assert (log.steps.peak_memory_bytes > 0).all()


def used_batched_mm(rank, home):
    with mock.patch.object(moe, "_batched_linear", wraps=moe._batched_linear) as kernel:
        train(rank, home, {"experts": {"kernel": "batched_mm"}})
    return kernel.called


@pytest.mark.slow
def test_selected_expert_kernel_trains_the_same_model(fleets, tmp_path, reference):
    assert all(chain(*fleets(*SIZES).run(used_batched_mm, tmp_path)))
    assert_matches(tmp_path, reference)


def test_failed_step_is_yielded_again_on_every_rank(fleets, tmp_path, reference):
    for attempts, calls in chain(*fleets(*SIZES).run(train, tmp_path, {}, None, 2)):
        assert attempts[1:5] == [(1, True), (2, False), (2, True), (3, True)]
        assert [index for kind, index in calls if kind == "step"] == list(range(STEPS))
    assert_matches(tmp_path, reference)


def test_resume_restores_weights_optimizer_schedule_and_data(fleets, tmp_path, reference):
    fleets(*SIZES).run(train, tmp_path, {}, 3)
    for _, calls in chain(*fleets(*SIZES).run(train, tmp_path, {})):
        assert calls[:3] == [("start", 2), ("step", 2), ("step", 3)]
        assert ("checkpoint", "step-00000004") in calls[3:5]
    assert_matches(tmp_path, reference)


def test_placeholder_batches_do_not_count(fleets, tmp_path, reference):
    fleets(*SIZES).run(train, tmp_path, {"train": {"shares": {"ada": 1, "bob": 11}, "eval_every": 4}})
    assert_matches(tmp_path, reference)
    assert set(RunLog(tmp_path / "run").evaluations.step) == {4, STEPS}


@pytest.mark.parametrize("strategy", ["diloco", "streaming_diloco", "local_sgd", "decoupled"])
def test_outer_steps_reach_callbacks(fleets, tmp_path, strategy):
    sections = {
        "sync": {"strategy": strategy, "every": 4},
        "placement": {"policy": "replicated"},
        "experts": {"exchange": "local"},
    }
    for attempts, calls in chain(*fleets(*SIZES).run(train, tmp_path, sections)):
        assert attempts == [(index, True) for index in range(STEPS)]
        assert ("sync", "merged") in calls


def count_samples(rank, home):
    with prepared(rank, home, {"train": {"shares": {"ada": 5, "bob": 7}}}) as (fleet, model):
        for step in fleet.steps():
            with step:
                for batch in step.batches():
                    step.backward(model(input_ids=batch, labels=batch).loss, samples=len(batch))
            break
        return step.report.cluster_tokens


def test_samples_weight_a_cluster_whose_script_passes_no_tokens(fleets, tmp_path):
    assert [*chain(*fleets(*SIZES).run(count_samples, tmp_path))] == [5, 5, 7]


def misuse(rank, home, mistake):
    steps = {"unequal steps": STEPS + rank.place.cluster, "no steps": 0}.get(mistake, STEPS)
    try:
        with prepared(rank, home, {}, steps) as (fleet, _):
            for step in fleet.steps():
                if mistake == "backward outside":
                    step.backward(torch.zeros(()))
                if mistake != "no block":
                    with step:
                        if mistake == "user error":
                            raise KeyError("input_ids")
                        if mistake == "exhausted iterator":
                            next(iter([]))
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "no error"


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("unequal steps", "pass the same value to FleetManager.prepare()"),
        ("no steps", "steps must be a positive integer, got 0"),
        ("backward outside", "call it inside `with step:`"),
        ("no block", "step 1 was not run"),
        ("no backward", "called 0 times in step 1, but gradient_accumulation_steps is 2"),
        ("user error", "KeyError: 'input_ids'"),
        ("exhausted iterator", "StopIteration: "),
    ],
)
def test_misuse_raises_on_every_rank(fleets, tmp_path, mistake, message):
    for error in chain(*fleets(*SIZES).run(misuse, tmp_path, mistake)):
        assert message in error


@pytest.mark.slow
def test_frozen_replicas_give_a_script_the_complete_model(fleets, tmp_path, reference):
    experts = {"exchange": "replicas", "replica_quantization": "none", "replica_refresh_every": 1}
    fleets(*SIZES).run(train, tmp_path, {"experts": experts}, None, 2)
    steps = RunLog(tmp_path / "run").steps
    first = steps.query("step == 1")
    assert (first.loss * first.tokens).sum() / first.tokens.sum() == pytest.approx(reference[0][0], abs=1e-5)
    assert steps.remote_pairs.sum() == steps.dropped_pairs.sum() == 0
    assert steps.query("step == 5").replica_age.tolist() == [1, 1]
