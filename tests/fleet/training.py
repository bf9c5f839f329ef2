"""Training scenarios and the per-rank code that runs them. `single_process.py` is the reference."""

from __future__ import annotations

import hashlib
import json
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import torch

from tests.fleet.harness import NAMES, Place, Rank, separate_gathers, topology_of
from tests.fleet.models import build, steer

if TYPE_CHECKING:
    from moe_fragment.backends.base import Backend
    from moe_fragment.backends.deepspeed.engine import ClusterEngine
    from moe_fragment.models.loss import Batch
    from moe_fragment.runtime.optimizer_step import StepExecutor
    from moe_fragment.settings.fleet import FleetConfig
    from moe_fragment.settings.model import ModelConfig

CONFIGS = Path(__file__).parents[2] / "ds_configs"
LAYOUTS: dict[str, list[list[int]]] = {
    "even": [[0, 1, 2, 3], [4, 5, 6, 7]],
    "uneven": [[0, 1, 2, 3, 4, 5, 6], [7]],
    "scattered": [[0, 2, 7], [1, 3, 4, 5, 6]],
    "reversed": [[6, 1, 3], [7, 5, 4, 2, 0]],
    "none": [[0, 1, 2, 3, 4, 5, 6, 7], []],
    "thirds": [[0, 5, 7], [1, 6], [2, 3, 4]],
    "alone": [[0, 1, 2, 3, 4, 5, 6, 7]],
    "replicated": [[0, 1, 2, 3, 4, 5, 6, 7], [0, 1, 2, 3, 4, 5, 6, 7]],
    "hot": [[0, 1, 2, 3, 6], [6, 4, 5, 7, 1]],
}
"""Experts of each cluster, in packed order. In `hot`, experts 1 and 6 are on both."""
ADAM: dict[str, Any] = {"betas": (0.9, 0.99), "eps": 1e-8, "weight_decay": 0.1}
EXPECTED_TOKENS = 100


@dataclass(frozen=True)
class Scenario:
    """The settings of one training run, shared by the fleet and the single-process reference."""

    sizes: tuple[int, ...] = (1, 1)
    model: str = "qwen3"
    options: dict[str, Any] = field(default_factory=dict)
    zero: str = "zero1-fp32"
    layout: str = "scattered"
    accumulation: int = 1
    checkpointing: bool = False
    padding: str = ""
    """The padding side: `left`, `right` or none."""
    share: str = "unequal"
    """Sequences per rank: `equal`, `unequal`, `idle` (the last rank has none) or `one` (a single token)."""
    steered: str = ""
    """`starved`: the last cluster's experts get no token; `crowded`: rank 0's tokens all go to expert 5."""
    steps: int = 6
    clip_norm: float = 1.0
    optimizer: str = "adamw"
    learning_rate: float = 3e-3
    length: int = 12
    sync: dict[str, Any] = field(default_factory=dict)
    exchange: str = "tokens"
    exchange_every: int = 1
    interleave: int = 1
    ahead: bool = False
    defer: int = 0
    rows: str = "none"
    parallel: tuple[tuple[float, ...], ...] = ()
    """Each rank's share of its cluster's experts, by cluster. Unset without expert parallelism."""
    partition: tuple[int, ...] = ()
    """The number of layers in each pipeline stage, counting the embedding, norm and head."""
    tensor: tuple[int, ...] = ()
    """The tensor-parallel size of each cluster. Unset without tensor parallelism."""

    def tensor_size(self, cluster: int) -> int:
        """The number of consecutive ranks of a cluster that read the same data."""
        return self.tensor[cluster] if self.tensor else 1

    @property
    def stages(self) -> int:
        """The number of pipeline stages per cluster; 1 without a pipeline."""
        return max(1, len(self.partition))

    def deepspeed_config(self, cluster: int) -> dict[str, Any]:
        """Return a cluster's DeepSpeed configuration, as a user would write it."""
        config: dict[str, Any] = json.loads((CONFIGS / f"{self.zero}.json").read_text())
        if self.partition:
            config["pipeline"] = {"stages": self.stages, "partition": list(self.partition)}
        if self.tensor:
            config.setdefault("tensor_parallel", {})["autotp_size"] = self.tensor_size(cluster)
        return config

    def stay_at(self, step: int) -> list[list[int]] | None:
        """Return each cluster's experts if `step` routes locally, or None if it dispatches across clusters."""
        return LAYOUTS[self.layout] if step % self.exchange_every else None

    def model_of(self, dtype: torch.dtype = torch.float32) -> Any:
        """Build the full model with its initial weights."""
        from moe_fragment.models.activation_checkpointing import recompute_layers

        model = build(self.model, dtype=dtype, **self.options)
        if self.steered == "starved":
            steer(model, away_from=tuple(LAYOUTS[self.layout][-1]))
        elif self.steered == "crowded":
            steer(model, marked_to=5)
        if self.checkpointing:
            recompute_layers(model)
        return model

    def places(self) -> list[Place]:
        """The data-parallel ranks of the fleet. All stages of a pipeline count as one."""
        widths = tuple(size // self.stages // self.tensor_size(c) for c, size in enumerate(self.sizes))
        return [Place(widths, c, r) for c, size in enumerate(widths) for r in range(size)]

    def reader(self, place: Place) -> Place:
        """Return the entry of `places` whose data this rank reads."""
        replica = place.rank % (place.size // self.stages) // self.tensor_size(place.cluster)
        return next(p for p in self.places() if (p.cluster, p.rank) == (place.cluster, replica))

    def sequences(self, place: Place, micro: int) -> int:
        """Return the number of sequences of rank `place` in micro-batch `micro`."""
        if self.share == "equal":
            return 2
        if self.share == "one":
            return int((place.cluster, place.rank, micro) == (len(self.sizes) - 1, 0, 0))
        if self.share == "idle" and place.cluster == len(self.sizes) - 1 and place.rank == place.size - 1:
            return 0
        return 1 + 2 * place.cluster + place.rank + micro % 2

    def batch(self, step: int, place: Place, micro: int) -> Batch:
        """Generate a rank's micro-batch deterministically from the arguments."""
        from moe_fragment.models.loss import IGNORED, Batch
        from tests.fleet.models import MARKED_TOKENS, VOCABULARY

        generator = torch.Generator().manual_seed(
            1 + step * 1009 + place.cluster * 101 + place.rank * 11 + micro
        )
        count = self.sequences(place, micro)
        length = 1 if self.share == "one" else self.length
        marked = self.steered == "crowded" and (place.cluster, place.rank) == (0, 0)
        tokens = torch.randint(
            0, MARKED_TOKENS if marked else VOCABULARY, (count, length + 1), generator=generator
        )
        batch = Batch.of(tokens, 0)
        if not self.padding or not count:
            return batch
        mask = torch.ones_like(batch.input_ids)
        labels = batch.labels.clone()
        for row in range(count):
            padded = int(torch.randint(0, length // 2, (), generator=generator)) + (row == 0)
            where = slice(0, padded) if self.padding == "left" else slice(length - padded, length)
            mask[row, where] = 0
            labels[row, where] = IGNORED
        return Batch(batch.input_ids, labels, mask)

    def batches(self, step: int, place: Place) -> list[Batch]:
        """Return one data-parallel rank's micro-batches for a step."""
        return [self.batch(step, place, micro) for micro in range(self.accumulation)]


Pieces = dict[str, torch.Tensor]
"""Tensors by canonical name."""


@dataclass
class History:
    """The recorded results of a run. `weights` (before the update) and unclipped `gradients` are keyed by step."""

    losses: list[float] = field(default_factory=list)
    norms: list[float] = field(default_factory=list)
    outcomes: list[int] = field(default_factory=list)
    reasons: list[str] = field(default_factory=list)
    trunk_hashes: list[str] = field(default_factory=list)
    """Hashes of the trunk's master weights after each step."""
    weights: dict[int, Pieces] = field(default_factory=dict)
    gradients: dict[int, Pieces] = field(default_factory=dict)
    syncs: list[tuple[int, int, str]] = field(default_factory=list)
    """The (step, fragment, outcome) of each outer step."""
    final: Pieces = field(default_factory=dict)
    """Weights at the end."""
    biases: dict[int, torch.Tensor | None] = field(default_factory=dict)
    """All router biases before each recorded step, and the final ones under the total step count."""


def fleet_config(scenario: Scenario, out: str) -> FleetConfig:
    """Return the settings from which the product builds the scenario's model and engine."""
    from moe_fragment.settings.fleet import FleetConfig

    names = NAMES[: len(scenario.sizes)]
    shares = zip(names, scenario.parallel, strict=False)
    config = FleetConfig.from_dict(
        {
            "name": "parity",
            "out": out,
            "topology": topology_of(scenario.sizes).to_dict(),
            "placement": {
                "policy": "manual",
                "table": dict(zip(names, LAYOUTS[scenario.layout], strict=True)),
            },
            "experts": {
                "exchange": scenario.exchange,
                "dispatch_quantization": scenario.rows,
                "interleave": scenario.interleave,
                "overlap_forward_backward": scenario.ahead,
                "expert_parallel": {name: list(by_rank) for name, by_rank in shares if by_rank} or False,
            },
            "deepspeed": {
                "config": scenario.deepspeed_config(0),
                "clusters": {name: scenario.deepspeed_config(index) for index, name in enumerate(names)},
            },
        }
    )
    sequences = [
        scenario.sequences(place, micro)
        for place in scenario.places()
        for micro in range(scenario.accumulation)
    ]
    return config.with_schedule(
        steps=scenario.steps,
        global_batch_size=sum(sequences),
        gradient_accumulation_steps=scenario.accumulation,
        max_grad_norm=scenario.clip_norm,
    )


def save_initial_model(scenario: Scenario, directory: str) -> ModelConfig:
    """Save the reference's initial model as a pretrained one, and return the `model` section that loads it."""
    from moe_fragment.settings.model import ModelConfig

    model = scenario.model_of()
    with mock.patch("torch.distributed.is_initialized", return_value=False):  # or only rank 0 would write
        model.save_pretrained(directory)
    # A pretrained model has a load-balancing loss only on request.
    coefficient = getattr(model.config, "router_aux_loss_coef", None)
    return ModelConfig(
        pretrained=directory,
        config={} if coefficient is None else {"router_aux_loss_coef": coefficient},
        activation_checkpointing=scenario.checkpointing,
    )


def engine_of(rank: Rank, scenario: Scenario) -> Backend:
    """Build this rank's part of the model and its engine in the same phases as `FleetManager` does."""
    from moe_fragment.building.builder import ModelBuilder
    from moe_fragment.building.spec import ModelSpec
    from moe_fragment.settings.optimizer import OptimizerConfig

    with tempfile.TemporaryDirectory(prefix="parity-") as directory, separate_gathers(rank.fabric):
        config = fleet_config(scenario, directory)
        spec = ModelSpec(save_initial_model(scenario, directory))
        builder = ModelBuilder(config, spec, rank.fabric, log_event=lambda *_: None)
        builder.load(config, sequence_length=scenario.length)
    optimizer = OptimizerConfig(name=scenario.optimizer, learning_rate=scenario.learning_rate, **ADAM)
    engine = builder.initialize(config, optimizer)
    engine.fragmented.route_locally(scenario.exchange == "local")
    return engine


def engine_without_zero(rank: Rank, scenario: Scenario, **deepspeed: Any) -> ClusterEngine:
    """Build an engine at ZeRO stage 0. Only the released `build_engine` can, because `ModelBuilder` uses stage 1."""
    from moe_fragment.backends.deepspeed.builder import build_engine
    from moe_fragment.models.placement import place_model

    model = scenario.model_of()
    return build_engine(
        model,
        place_model(model, fleet_config(scenario, "unused"), rank.topology),
        rank.fabric,
        {**scenario.deepspeed_config(rank.place.cluster), "zero_optimization": {"stage": 0}, **deepspeed},
        turns=scenario.interleave,
        ahead=scenario.ahead,
        accumulation=scenario.accumulation,
        optimizer=scenario.optimizer,  # type: ignore[arg-type]
        learning_rate=scenario.learning_rate,
        **ADAM,
    )


def start(rank: Rank, scenario: Scenario) -> StepExecutor:
    """Build the scenario's model and engine, and return the object that runs their training steps."""
    from moe_fragment.runtime.optimizer_step import StepExecutor
    from moe_fragment.sync import SyncConfig

    return StepExecutor(
        engine_of(rank, scenario),
        rank.fabric,
        expected_tokens=EXPECTED_TOKENS,
        clip_norm=scenario.clip_norm,
        sync=SyncConfig(**scenario.sync),
        exchange_tokens=scenario.exchange != "local",
        exchange_every=scenario.exchange_every,
        defer=scenario.defer,
    )


def canonical(rank: Rank, stepper: StepExecutor, flats: list[torch.Tensor]) -> Pieces:
    """Gather the cluster's sharded flat buffers into full tensors on every rank.

    Duplicates, such as the tied embedding on the last stage, must be bit-identical.
    """
    sizes = stepper.shards.canonical_sizes
    whole = torch.zeros(sum(sizes.values()), dtype=torch.float32)
    result = dict(zip(sizes, whole.split(list(sizes.values())), strict=True))
    for shard in stepper.shards.shards:
        piece = flats[shard.flat].detach()[shard.position : shard.position + shard.size]
        result[shard.name][shard.offset : shard.offset + shard.size] = piece
    rank.fabric.cluster_sum(whole)  # others hold zeros there; this also turns -0.0 into 0.0 ...
    whole += 0.0  # ... and so does this, in a cluster of one rank
    for shard in stepper.shards.mirrors:
        piece = flats[shard.flat].detach()[shard.position : shard.position + shard.size]
        assert torch.equal(piece + 0.0, result[shard.name][shard.offset : shard.offset + shard.size])
    return {name: tensor.clone() for name, tensor in result.items()}  # a view would pickle its whole storage


def digest(pieces: Pieces) -> str:
    """Hash tensors together with their names."""
    result = hashlib.sha256()
    for name, tensor in sorted(pieces.items()):
        result.update(name.encode())
        result.update(tensor.contiguous().numpy().tobytes())
    return result.hexdigest()


def trunk_digest(rank: Rank, stepper: StepExecutor) -> str:
    """Hash this cluster's replica of the trunk's master weights."""
    from moe_fragment.sync.sharded_state import is_expert

    pieces = canonical(rank, stepper, stepper.shards.masters())
    return digest({name: piece for name, piece in pieces.items() if not is_expert(name)})


def train(rank: Rank, scenario: Scenario, keep: tuple[int, ...] = ()) -> History:
    """Train, and keep weights and gradients of the steps in `keep`."""
    stepper = start(rank, scenario)
    history = History()
    watched: list[list[torch.Tensor]] = []
    give = stepper.shards.set_gradients

    def watch(flats: list[torch.Tensor]) -> None:
        watched.append([flat.clone() for flat in flats])
        give(flats)

    stepper.shards.set_gradients = watch  # type: ignore[method-assign]
    for step in range(scenario.steps):
        watched.clear()
        if step in keep:
            history.weights[step] = canonical(rank, stepper, stepper.shards.masters())
            history.biases[step] = cluster_bias(rank, stepper)
        report = stepper.step(
            rank.next_step()
            if scenario.exchange_every == 1
            else step,  # the step number decides between dispatch and local routing
            scenario.batches(step, scenario.reader(rank.place)),
            learning_rate=scenario.learning_rate,
        )
        record(history, report)
        last = step + 1 == scenario.steps
        for sync in stepper.sync.outer_steps(step + 1, report.cluster_tokens, last=last):
            history.syncs.append((sync.step, sync.fragment, sync.outcome))
        if step in keep:
            clipped = min(1.0, scenario.clip_norm / (report.grad_norm + 1e-6)) if scenario.clip_norm else 1.0
            history.gradients[step] = {
                name: piece / clipped for name, piece in canonical(rank, stepper, watched[0]).items()
            }
        history.trunk_hashes.append(trunk_digest(rank, stepper))
    history.biases[scenario.steps] = cluster_bias(rank, stepper)
    history.final = canonical(rank, stepper, stepper.shards.masters())
    stepper.engine.destroy()
    return history


def train_on_links(rank: Rank, scenario: Scenario, links: dict[str, str], key: str) -> History:
    """Train over emulated links between all clusters, on both rails of a gateway."""
    from moe_fragment.fabric.emulation import LinkEmulator

    rails = [rail for rail in (rank.fabric._gateway.rail, rank.fabric._gateway.side) if rail is not None]
    emulator = LinkEmulator(topology_of(scenario.sizes, **links), rank.place.cluster, key=key)
    for rail in rails:
        rail.emulator = emulator
    try:
        return train(rank, scenario)
    finally:
        for rail in rails:
            rail.emulator = None
        rank.fabric.run_on_all_ranks(emulator.close)


def record(history: History, report: Any) -> None:
    """Append a step's report to the history."""
    history.losses.append(report.loss)
    history.norms.append(report.grad_norm)
    history.outcomes.append(report.outcome)
    history.reasons.append(report.reason)


def router_bias(model: Any) -> torch.Tensor | None:
    """Return all router biases as [L, E], or None if the model has none."""
    result = bias_buffers(model)
    return torch.stack([bias.clone() for bias in result]) if result else None


def bias_buffers(model: Any) -> list[torch.Tensor]:
    """Return the router bias tensors in layer order, without copying them."""
    return [buffer for name, buffer in model.named_buffers() if name.endswith("e_score_correction_bias")]


def cluster_bias(rank: Rank, stepper: StepExecutor) -> torch.Tensor | None:
    """Gather the router biases from all pipeline stages."""
    own = router_bias(stepper.engine.module)
    fragmented = stepper.engine.fragmented
    result = {}
    for layers, biases in rank.fabric.cluster_gather((fragmented.positions(), own)):
        result |= dict(zip(layers, biases if biases is not None else (), strict=False))
    return torch.stack([result[layer] for layer in sorted(result)]) if result else None
