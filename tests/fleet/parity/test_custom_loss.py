"""A script's own loss on a model from `FleetManager.build` matches one process under every layout."""

import contextlib
import math
import runpy
import sys
from unittest import mock

import pytest
import torch
import torch.nn.functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM

from benchmarks.train.finetune import reference_model
from moe_fragment import FleetConfig, FleetManager, LossEvaluator, OptimizerConfig, RunLog
from tests.fleet.finetuning import finetune_recipe, save_base
from tests.fleet.harness import topology_of
from tests.fleet.recovery.test_cluster_loss import events
from tests.train.runs import ROOT, load, shared_world

pytestmark = pytest.mark.timeout(180)
EXAMPLE = ROOT / "recipes" / "examples" / "custom_loss.py"
STEPS = 4
PAIRS_PER_STEP = 5
OPTIMIZER = OptimizerConfig(learning_rate=1e-3, eps=1e-3, weight_decay=0.0)
"""The large epsilon keeps Adam from amplifying rounding, and makes the update depend on the gradient's scale."""


def engine(stage=1, **sections):
    return {"zero_optimization": {"stage": stage}, **sections}


TENSOR_PARALLEL = engine(tensor_parallel={"autotp_size": 2})
PIPELINE = engine(pipeline={"stages": 2})
LAYOUTS = {
    "zero3": ((2, 1), {"deepspeed": {"config": engine(3)}}),
    "cross_cluster_pipeline": ((2, 1), {"cross_cluster_pipeline": {}}),
    "default": ((2, 1), {}),
    "expert_parallel": ((2, 1), {"experts": {"expert_parallel": True}}),
    "tensor_parallel": ((2, 1), {"deepspeed": {"config": engine(), "clusters": {"ada": TENSOR_PARALLEL}}}),
    "overlap": ((2, 1), {"train": {"overlap": "auto"}}),
    "weights": ((2, 1), {"experts": {"exchange": "weights"}}),
    "both_pipelines": (
        (2, 1),
        {"cross_cluster_pipeline": {}, "deepspeed": {"config": engine(), "clusters": {"ada": PIPELINE}}},
    ),
    "pipeline": ((2, 2), {"deepspeed": {"config": PIPELINE}}),
    "interleaved_pipeline": ((2, 2), {"deepspeed": {"config": PIPELINE}, "experts": {"interleave": 3}}),
}
QUICK = ("zero3", "cross_cluster_pipeline")
EVERY_LAYOUT = [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in LAYOUTS]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("base"), num_hidden_layers=3)


@contextlib.contextmanager
def script_fleet(rank, home, layout):
    sizes, sections = LAYOUTS[layout]
    settings = {"name": "run", "out": str(home), "script": __file__, "topology": topology_of(sizes).to_dict()}
    with (
        shared_world(rank) as world,
        FleetManager(FleetConfig.from_dict(settings | sections), world) as fleet,
    ):
        yield fleet
        if fleet._prepared is not None:
            fleet.backend.destroy()  # the next test reuses this process


def run_layout(fleets, case, home, base, layout):
    """Return the result of every rank."""
    return [
        result for cluster in fleets(*LAYOUTS[layout][0]).run(case, home, base, layout) for result in cluster
    ]


def pairs():
    generator = torch.Generator().manual_seed(0)
    lengths = torch.randint(4, 12, (STEPS * PAIRS_PER_STEP, 2), generator=generator).tolist()
    return [[torch.randint(1, 200, (length,), generator=generator) for length in pair] for pair in lengths]


def collate(samples):
    """Put all first sequences before all second ones, as TRL does, and pad on the left."""
    rows = [sample[side] for side in (0, 1) for sample in samples]
    input_ids = pad_sequence(rows, batch_first=True, padding_side="left")
    mask = (input_ids > 0).long()
    labels = input_ids.masked_fill(mask.cumsum(1) <= 2, -100)
    margins = torch.tensor([len(sample[0]) / 10 for sample in samples])
    return {"input_ids": input_ids, "attention_mask": mask, "labels": labels, "margins": margins}


def ranking_loss(log_probs, batch):
    scores = (log_probs * (1 + batch["labels"] % 2)).sum(1) / (batch["labels"] != -100).sum(1)
    first, second = scores.chunk(2)
    return -F.logsigmoid(first - second - batch["margins"]), {"accuracy": first > second}


def log_probs_of(model, input_ids, labels, attention_mask=None, **_):
    logits = model(input_ids=input_ids, attention_mask=attention_mask).logits[:, :-1]
    return F.pad(-F.cross_entropy(logits.transpose(1, 2), labels[:, 1:], reduction="none"), (1, 0))


@pytest.fixture(scope="module")
def ranking_reference(base):
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    optimizer = torch.optim.AdamW(
        model.parameters(), OPTIMIZER.learning_rate, OPTIMIZER.betas, OPTIMIZER.eps, 0.0
    )
    steps = []
    for batch in DataLoader(pairs(), PAIRS_PER_STEP, collate_fn=collate):
        loss = ranking_loss(log_probs_of(model, **batch), batch)[0].mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        steps.append([loss.item(), int((batch["labels"] != -100).sum())])
    batch = collate(pairs()[:7])
    losses, metrics = ranking_loss(log_probs_of(model, **batch), batch)
    return steps, [losses.mean().item(), metrics["accuracy"].float().mean().item()]


def train_ranking(rank, home, base, layout, *, calls_model=False, last=STEPS):
    steps = []
    with script_fleet(rank, home, layout) as fleet:
        model = fleet.build(base)
        fleet.prepare(
            model,
            OPTIMIZER,
            data=DataLoader(pairs(), collate_fn=collate),
            steps=last,
            global_batch_size=PAIRS_PER_STEP,
            gradient_accumulation_steps=2,
            sequence_length=16,
            callbacks=[
                LossEvaluator(DataLoader(pairs()[:7], 2, collate_fn=collate), ranking_loss, per="sample")
            ],
        )
        for step in fleet.steps():
            with step:
                if calls_model:
                    for batch in step.batches():
                        losses, _ = ranking_loss(log_probs_of(model, **batch), batch)
                        step.backward(losses.mean(), (batch["labels"] != -100).sum(), samples=len(losses))
                else:
                    step.forward_backward(ranking_loss, per="sample")
            steps.append([step.loss, step.report.tokens])
    return steps


def train_and_resume(rank, *arguments):
    return train_ranking(rank, *arguments, last=2) + train_ranking(rank, *arguments)


def train_by_calling_the_model(rank, *arguments):
    return train_ranking(rank, *arguments, calls_model=True)


@pytest.mark.parametrize("layout", EVERY_LAYOUT)
def test_loss_per_sample_matches_one_process_across_a_resume(
    fleets, tmp_path, base, ranking_reference, layout
):
    expected_steps, expected_evaluation = ranking_reference

    for steps in run_layout(fleets, train_and_resume, tmp_path, base, layout):
        torch.testing.assert_close(steps, expected_steps, rtol=0, atol=1e-5)

    log = RunLog(tmp_path / "run")
    assert log.evaluations["loss"].iloc[-1] == pytest.approx(expected_evaluation[0], abs=1e-5)
    assert log.steps["metric_accuracy"].dropna().between(0, 1).sum() >= STEPS
    metrics = [
        event["fields"]["metrics"]
        for event in events(tmp_path, "run", "evaluation")
        if event["step"] == STEPS
    ]
    assert metrics == [pytest.approx({"accuracy": expected_evaluation[1]})] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout", ["default", "zero3", "expert_parallel", "tensor_parallel", "overlap", "weights"]
)
def test_script_may_call_a_built_model_itself(fleets, tmp_path, base, ranking_reference, layout):
    for steps in run_layout(fleets, train_by_calling_the_model, tmp_path, base, layout):
        torch.testing.assert_close(steps, ranking_reference[0], rtol=0, atol=1e-5)


def run_example(rank, home, base, layout):
    with (
        script_fleet(rank, home, layout) as fleet,
        mock.patch.object(FleetManager, "from_env", return_value=fleet),
        mock.patch.object(sys, "argv", [str(EXAMPLE), str(base)]),
        mock.patch.object(sys, "path", [str(EXAMPLE.parent), *sys.path]),
        mock.patch("moe_fragment.models.loss.chunked.MAX_WHOLE_LOGITS", 0),  # as for a large vocabulary
    ):
        runpy.run_path(str(EXAMPLE))


@pytest.fixture(scope="module")
def example_reference(base, tmp_path_factory):
    """Return the losses and gradient norms of the example's training in plain transformers and peft."""
    model = reference_model(
        load(finetune_recipe(tmp_path_factory.mktemp("reference"), base, {"lora": {"r": 8}}))
    )
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trainable, lr=1e-3, betas=(0.9, 0.95), weight_decay=0.1)
    tokens = runpy.run_path(str(EXAMPLE.with_name("toy.py")))["load_tokens"](None)
    steps = []
    for batch in tokens[:80].split(8):
        log_probs = log_probs_of(model, batch, batch)[:, 1:]
        loss = -((1 - log_probs.exp()) ** 2 * log_probs).mean()
        loss.backward()
        steps.append([loss.item(), torch.nn.utils.clip_grad_norm_(trainable, math.inf).item()])
        optimizer.step()
        optimizer.zero_grad()
    return steps


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_example_matches_one_process(fleets, tmp_path, base, example_reference, layout):
    assert len(EXAMPLE.read_text().splitlines()) <= 25

    run_layout(fleets, run_example, tmp_path, base, layout)

    steps = [
        [(rows["loss"] * rows["tokens"]).sum() / rows["tokens"].sum(), rows["grad_norm"].iloc[0]]
        for _, rows in RunLog(tmp_path / "run").steps.groupby("step")
    ]
    torch.testing.assert_close(steps, example_reference, rtol=0, atol=1e-5, check_dtype=False)
