"""A user's own model, optimizer and DeepSpeed engine, compared with plain training in one process.

Unless a test says otherwise, both clusters hold all experts and train independently, one on two ranks and one on one.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from moe_fragment.backends import Backend, wrap
from moe_fragment.checkpoint.canonical_state import owned_ranges, restore
from moe_fragment.models.fragment import fragment
from moe_fragment.placement import Placement
from moe_fragment.schema import ConfigError
from moe_fragment.sync.sharded_state import step_counts
from tests.fleet import training
from tests.fleet.fsdp import Sharding, unsharded
from tests.fleet.harness import Fleets, Rank
from tests.fleet.models import VOCABULARY, build, join

ACCUMULATION = 2
OPTIMIZERS: dict[str, Any] = {
    "adamw": partial(torch.optim.AdamW, eps=1e-3),  # a smaller eps would amplify rounding errors
    "fused": partial(torch.optim.AdamW, eps=1e-3, fused=True),
    "sgd": torch.optim.SGD,
    "momentum": partial(torch.optim.SGD, momentum=0.9),
    "adagrad": partial(torch.optim.Adagrad, initial_accumulator_value=0.1),
}
slow = partial(pytest.param, marks=pytest.mark.slow)


@dataclass(frozen=True)
class Setup:
    """What the user builds. `wrapper` is `plain`, `ddp`, `fsdp`, `hsdp`, or `zero0` to `zero3`."""

    wrapper: str
    optimizer: str = "adamw"
    bf16: bool = False
    lora: bool = False
    config: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return "-".join([self.wrapper, self.optimizer, *["bf16"] * self.bf16, *["lora"] * self.lora])

    def customize(self, model: Any, *, shard: bool = False) -> tuple[Any, torch.optim.Optimizer]:
        """Add a frozen and an unused parameter, and build an optimizer with two different groups."""
        model.model.norm.requires_grad_(False)
        model.unused = nn.Linear(3, 3)
        if self.lora:
            import peft

            model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["q_proj", "v_proj"]))
        if shard and self.wrapper in ("fsdp", "hsdp"):
            model.unused.to(model.dtype)  # FSDP needs one dtype for the trainable parameters of a unit
            Sharding(replicas=2 if self.wrapper == "hsdp" else 1)(model)
        named = dict(model.named_parameters())
        groups = [
            {"params": [named[name] for name in named if "q_proj" not in name], "weight_decay": 0.1},
            {"params": [named[name] for name in named if "q_proj" in name], "lr": 0.02},
        ]
        return model, OPTIMIZERS[self.optimizer](groups, lr=0.01)


def fragmented_model(rank: Rank, layout: str = "replicated") -> Any:
    layers = dict.fromkeys(range(2), training.LAYOUTS[layout])
    placement = Placement(clusters=rank.topology.names, num_experts=8, layers=layers)
    model = fragment(build("qwen3"), placement, rank.fabric)
    model.fragmented.route_locally(layout == "replicated")
    return model


def initialize(model: Any, optimizer: Any, stage: int, **overrides: Any) -> Any:
    import deepspeed

    config = {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": ACCUMULATION,
        "gradient_clipping": 1e-3,  # would ruin every comparison if the engine still applied it
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 50_000, "sub_group_size": 20_000},
    }
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config | overrides)[0]


def loss_of(model: Any, step: int, rank: int, micro: int) -> Any:
    generator = torch.Generator().manual_seed(100 * step + 10 * rank + micro)
    tokens = torch.randint(VOCABULARY, (2, 8), generator=generator)
    return model(input_ids=tokens, labels=tokens, use_cache=False).loss


class Loop:
    """A user's training loop on one rank."""

    def __init__(self, rank: Rank, setup: Setup) -> None:
        self.rank = rank
        self.setup = setup
        model = fragmented_model(rank)
        self.model, self.optimizer = setup.customize(model.bfloat16() if setup.bf16 else model, shard=True)
        if setup.wrapper == "plain":
            model.lm_head.weight.data += rank.place.rank  # `wrap` must broadcast the weights of rank 0
        elif setup.wrapper == "ddp":
            self.model = DistributedDataParallel(self.model, **setup.config)
        elif setup.wrapper.startswith("zero"):
            config = {"bf16": {"enabled": setup.bf16}, **setup.config}
            self.model = initialize(self.model, self.optimizer, int(setup.wrapper[-1]), **config)
        self.backend = wrap(self.model, self.optimizer, accumulation=ACCUMULATION)
        self.state = self.backend.sharded_state(rank.fabric.cluster_gather)

    def backward(self, step: int, scale: float = 1.0) -> None:
        for micro in range(ACCUMULATION):
            loss = loss_of(self.model, step, self.rank.place.rank, micro)
            self.backend.backward(loss * scale, last=micro + 1 == ACCUMULATION)

    def train(self, *steps: int) -> None:
        for step in steps:
            self.backward(step)
            gradients = self.state.gradients()
            for summed in gradients[self.state.num_zero_flats :]:
                summed.div_(self.backend.width)
            self.state.set_gradients(gradients)
            self.state.step()
            self.check_replicas()

    def check_replicas(self) -> None:
        if self.setup.wrapper != "zero3":
            weights = {
                name: unsharded(value).float() for name, value in self.backend.module.state_dict().items()
            }
            assert len(set(self.rank.fabric.cluster_gather(training.digest(weights)))) == 1

    def save(self) -> dict[str, Any]:
        """Gather the cluster's state by kind and canonical name, checking that each element has one owner."""
        gather = self.rank.fabric.cluster_gather
        ranges = gather([(kind, shard, values.tolist()) for kind, shard, values in owned_ranges(self.state)])
        saved: dict[str, Any] = {}
        for kind, shard, values in (entry for entries in ranges for entry in entries):
            empty = torch.full((self.state.canonical_sizes[shard.name],), torch.nan)
            part = (
                saved.setdefault(kind, {}).setdefault(shard.name, empty).narrow(0, shard.offset, shard.size)
            )
            assert part.isnan().all()
            part.copy_(torch.tensor(values))
        saved["steps"] = {name: n for counts in gather(step_counts(self.state)) for name, n in counts.items()}
        return saved

    def load(self, saved: dict[str, Any]) -> None:
        restore(self.state, lambda kind, name, at, size: saved[kind][name][at : at + size], saved["steps"])
        self.state.publish_masters()
        self.check_replicas()


def check_against_one_process(rank: Rank, setup: Setup, weights: dict[str, torch.Tensor], steps: int) -> None:
    module = build("qwen3")
    model, optimizer = setup.customize(module.bfloat16().float() if setup.bf16 else module)
    trainable = {name: value for name, value in module.named_parameters() if value.requires_grad}
    initial = nn.utils.parameters_to_vector(trainable.values()).detach()
    for step in range(steps):
        for parameter in trainable.values():
            parameter.grad = torch.zeros_like(parameter)
        for reader in range(rank.place.size):
            for micro in range(ACCUMULATION):
                (loss_of(model, step, reader, micro) / (ACCUMULATION * rank.place.size)).backward()
        optimizer.step()
    assert {name.partition("#")[0] for name in weights} == trainable.keys()
    expected = nn.utils.parameters_to_vector(trainable.values()).detach()
    actual = torch.cat([join(name, weights).flatten() for name in trainable])
    error = float((actual - expected).norm() / (expected - initial).norm())
    assert error < (0.15 if setup.bf16 else 1e-4), error


def train_discard_and_resume(rank: Rank, first: Setup, wrapper: str) -> None:
    loop = Loop(rank, first)
    loop.train(0)
    loop.backward(7, scale=torch.nan)
    loop.state.discard_step()
    loop.train(1)
    checkpoint = loop.save()
    loop.train(2)
    uninterrupted = loop.save()
    loop.backend.destroy()
    check_against_one_process(rank, first, uninterrupted["weight"], 3)

    resumed = Loop(rank, first if wrapper == first.wrapper else replace(first, wrapper=wrapper, config={}))
    assert resumed.state.optimizer == loop.state.optimizer
    resumed.load(checkpoint)
    resumed.train(2)
    tolerance = 0 if wrapper == first.wrapper else 1e-6
    torch.testing.assert_close(resumed.save(), uninterrupted, rtol=tolerance, atol=tolerance)
    resumed.backend.destroy()


@pytest.mark.parametrize(
    ("setup", "resume_with"),
    [
        (Setup("ddp"), "zero2"),
        (Setup("plain", "fused", bf16=True), "plain"),
        (Setup("zero3", "momentum"), "ddp"),
        slow(Setup("ddp", "sgd", config={"find_unused_parameters": True}), "zero1"),
        slow(Setup("ddp", "adagrad", bf16=True, config={"gradient_as_bucket_view": True}), "ddp"),
        slow(Setup("plain", "momentum", bf16=True), "plain"),
        slow(Setup("ddp", lora=True), "zero3"),
        (Setup("fsdp"), "zero3"),
        slow(Setup("zero2"), "hsdp"),
        slow(Setup("fsdp", "fused", bf16=True), "fsdp"),
        slow(Setup("hsdp", "adagrad", bf16=True), "hsdp"),
        slow(Setup("fsdp", lora=True), "plain"),
        slow(Setup("zero0"), "plain"),
        slow(Setup("zero1", "fused"), "zero0"),
        slow(Setup("zero2", lora=True), "plain"),
        slow(Setup("zero1", "momentum", True, config={"data_types": {"grad_accum_dtype": "fp32"}}), "zero1"),
        *(slow(Setup(f"zero{stage}", bf16=True), f"zero{stage}") for stage in (1, 2, 3)),
    ],
    ids=str,
)
def test_matches_one_process_through_discard_and_resume(
    fleets: Fleets, setup: Setup, resume_with: str
) -> None:
    fleets(2, 1).run(train_discard_and_resume, setup, resume_with)


def train_across_clusters(rank: Rank, scenario: training.Scenario) -> training.History:
    def build_ddp(*_: Any) -> Backend:
        model = fragmented_model(rank, scenario.layout)
        groups = [
            {"params": [weight for weight in model.parameters() if weight.ndim > 1]},
            {"params": [weight for weight in model.parameters() if weight.ndim == 1], "weight_decay": 0},
        ]
        return wrap(
            DistributedDataParallel(model), torch.optim.AdamW(groups, **training.ADAM), accumulation=2
        )

    with mock.patch.object(training, "engine_of", build_ddp):
        return training.train(rank, scenario)


@pytest.mark.parametrize(
    ("layout", "sync"), [("hot", {}), slow("none", {}), slow("scattered", {"strategy": "diloco", "every": 2})]
)
def test_ddp_matches_zero_with_dispatch_and_sync(fleets: Fleets, layout: str, sync: dict[str, Any]) -> None:
    scenario = training.Scenario(sizes=(2, 1), layout=layout, accumulation=2, steps=4, sync=sync)
    (first, _), (second,) = fleets(2, 1).run(train_across_clusters, scenario)
    expected = fleets(2, 1).run(training.train, scenario)[0][0]
    assert first.losses == pytest.approx(expected.losses, abs=1e-5)
    assert first.norms == pytest.approx(expected.norms, rel=1e-4)
    assert first.trunk_hashes[-1] == second.trunk_hashes[-1]


def catch_up_while_training(rank: Rank, setup: Setup) -> dict[str, Any]:
    loop = Loop(rank, setup)
    scenario = training.Scenario(sizes=(2, 1), layout="replicated", accumulation=2, exchange="local")
    with mock.patch.object(training, "engine_of", return_value=loop.backend):
        executor = training.start(rank, scenario)
    for step in range(3):
        if step == 1:
            metadata = executor.sync.catch_up.metadata()
            if rank.place.cluster == 0:  # loses its weights and optimizer state
                for flat, master in enumerate(loop.state.masters()):
                    master.mul_(0.5)
                    loop.state.set_moments(flat, {})
                loop.state.publish_masters()
            executor.sync.catch_up.start([0], step, metadata)
        executor.step(rank.next_step(), scenario.batches(step, rank.place), learning_rate=0.01)
        loop.check_replicas()
    executor.sync.catch_up.finish(rank.next_step(), retries=0)
    loop.check_replicas()
    return loop.save()


@pytest.mark.parametrize(
    "setup",
    [
        Setup("ddp"),
        slow(Setup("plain", "momentum", bf16=True)),
        slow(Setup("ddp", "sgd")),
        slow(Setup("fsdp", "fused")),
        slow(Setup("hsdp", bf16=True)),
    ],
    ids=str,
)
def test_catch_up_restores_weights_and_optimizer_state(fleets: Fleets, setup: Setup) -> None:
    (rejoined, _), (donor,) = fleets(2, 1).run(catch_up_while_training, setup)
    torch.testing.assert_close(rejoined, donor, rtol=0, atol=0)


def use_own_objects(rank: Rank) -> None:
    loop = Loop(rank, Setup("ddp"))
    hook = mock.Mock()
    loop.optimizer.register_step_post_hook(hook)
    buffer = loop.backend.module.model.rotary_emb.original_inv_freq.fill_(rank.place.rank)
    with mock.patch("moe_fragment.backends.buckets.BUCKET_BYTES", 5000):
        loop.train(0)
    hook.assert_called_once()
    assert (buffer == rank.place.rank).all()
    pointers = {parameter.data_ptr() for parameter in loop.model.parameters()}
    assert all(master.data_ptr() in pointers for master in loop.state.masters() if len(master))
    for flat in {shard.flat for shard in loop.state.shards}:
        loop.state.moments(flat)["exp_avg"].fill_(3)  # catch-up writes like this
    assert all((state["exp_avg"] == 3).all() for state in loop.optimizer.state.values())
    check_against_one_process(rank, loop.setup, loop.save()["weight"], 1)
    loop.backend.destroy()
    assert loop.model.require_backward_grad_sync


def test_own_optimizer_steps_without_weight_copies_or_buffer_broadcast(fleets: Fleets) -> None:
    fleets(2, 1).run(use_own_objects)


def use_configured_optimizer(rank: Rank) -> None:
    import deepspeed

    model = fragmented_model(rank)
    config = {
        "train_batch_size": 2,
        "train_micro_batch_size_per_gpu": 1,
        "gradient_clipping": 0.5,
        "optimizer": {"type": "AdamW", "params": {"torch_adam": True}},
        "scheduler": {"type": "WarmupLR", "params": {"warmup_min_lr": 1e-4, "warmup_num_steps": 10}},
        "zero_optimization": {"stage": 2, "reduce_bucket_size": 50_000},
    }
    engine, optimizer, _, scheduler = deepspeed.initialize(model=model, config=config)
    backend = wrap(engine, optimizer)
    assert (backend.max_grad_norm, backend.lr_scheduler) == (0.5, scheduler)
    assert backend.accumulation * backend.width == 2
    state = backend.sharded_state(rank.fabric.cluster_gather)
    schedule = scheduler.state_dict()
    for micro in range(backend.accumulation):
        backend.backward(loss_of(engine, 0, 0, micro), last=micro + 1 == backend.accumulation)
    state.step()
    assert (engine.global_steps, scheduler.state_dict()) == (1, schedule)
    scheduler.step(10)
    assert state.learning_rate == pytest.approx(1e-3)
    backend.destroy()


def test_clipping_and_scheduler_are_taken_from_the_engine(fleets: Fleets) -> None:
    fleets(2, 1).run(use_configured_optimizer)


def wrap_unsupported_models(rank: Rank) -> None:
    import peft

    def refuse(cause: str, model: Any, parameters: Any = None) -> None:
        with pytest.raises(ValueError, match=cause):
            wrap(model, torch.optim.AdamW(parameters or model.parameters()))

    fresh = partial(fragmented_model, rank)
    model = fresh()
    with pytest.raises(ValueError, match="Expected a torch optimizer"):
        wrap(model)
    refuse("not fragmented", build("qwen3"))
    refuse("not in the optimizer", model, model.lm_head.parameters())
    refuse("outside the model", model, [*model.parameters(), nn.Parameter(torch.ones(1))])
    refuse("outside the .* passed to fleet.fragment", nn.Sequential(model, nn.Linear(1, 1)))
    refuse("no trainable parameter", fresh().requires_grad_(False))
    refuse("unsupported dtype", fresh().half())
    backend = wrap(model, torch.optim.AdamW(model.parameters()))
    for scenario in (training.Scenario(defer=1), training.Scenario(sync={"overlap_grad_reduce": True})):
        with (
            mock.patch.object(training, "engine_of", return_value=backend),
            pytest.raises(ValueError, match="ZeRO"),
        ):
            training.start(rank, scenario)
    refuse("static_graph", DistributedDataParallel(model, static_graph=True))
    lora = peft.LoraConfig(target_modules=[], target_parameters=["experts.down_proj"])
    refuse("target_parameters", peft.get_peft_model(fresh(), lora))


def wrap_unsupported_engines(rank: Rank) -> None:
    from deepspeed.accelerator import get_accelerator

    cases: list[tuple[str, int, dict[str, Any]]] = [
        ("fp16 is not supported", 1, {"fp16": {"enabled": True}}),
        ("ZeRO stage 0", 0, {"bf16": {"enabled": True}}),
        ("managed_gradient_accumulation", 1, {"managed_gradient_accumulation": False}),
        ("gradient_accumulation_steps=3", 1, {"gradient_accumulation_steps": 3}),
        ("3 state tensors per parameter", 2, {}),
    ]
    for cause, stage, config in cases:
        model = fragmented_model(rank)
        with mock.patch.object(get_accelerator(), "is_fp16_supported", return_value=True):
            engine = initialize(model, torch.optim.AdamW(model.parameters(), amsgrad=True), stage, **config)
        with pytest.raises(ValueError, match=cause):
            wrap(engine, accumulation=ACCUMULATION)
        engine.destroy()
    with pytest.raises(ConfigError, match="has no optimizer"):
        wrap(initialize(fragmented_model(rank), None, 0))
    model = build("qwen3")
    engine = initialize(model, torch.optim.AdamW(model.parameters()), 1)
    with pytest.raises(ValueError, match="DeepSpeed"):
        fragment(model, fragmented_model(rank).fragmented.placement, rank.fabric)
    engine.destroy()


@pytest.mark.parametrize("case", [wrap_unsupported_models, slow(wrap_unsupported_engines)])
def test_unsupported_setup_is_refused_with_the_cause(fleets: Fleets, case: Any) -> None:
    fleets(2, 1).run(case)


def test_pipeline_engine_is_refused() -> None:
    from deepspeed import PipelineEngine

    class Uninitialized(PipelineEngine):
        def __init__(self) -> None:
            nn.Module.__init__(self)

        def destroy(self) -> None:
            pass

    with pytest.raises(ValueError, match="PipelineEngine"):
        wrap(Uninitialized())
