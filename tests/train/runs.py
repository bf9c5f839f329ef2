"""Helpers that run `RecipeTrainer` on a shared test fleet and read its output. Those that take `rank` run per rank."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch

from moe_fragment.settings.spelling import to_standard
from tests.fleet.harness import NAMES, Rank, separate_gathers, topology_of

ROOT = Path(__file__).parents[2]
DEEPSPEED = ROOT / "ds_configs"
TINY: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 40,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "num_experts_per_tok": 2,
    "router_aux_loss_coef": 0.01,
}
MODELS: dict[str, dict[str, Any]] = {
    "fragment": {
        "architecture": "moe_fragment",
        "config": {
            **TINY,
            "num_experts": 6,
            "moe_intermediate_size": 24,
            "num_shared_experts": 1,
            "scoring": "sigmoid",
            "routed_scaling_factor": 1.5,
            "router_bias": True,
            "router_bias_update_rate": 0.01,
        },
    },
    "qwen3": {
        "architecture": "qwen3_moe",
        "config": {**TINY, "num_experts": 6, "moe_intermediate_size": 24, "norm_topk_prob": True},
    },
    "mixtral": {"architecture": "mixtral", "config": {**TINY, "num_local_experts": 6}},
}
MODELS["latent"] = {
    "architecture": "moe_fragment",
    "config": MODELS["fragment"]["config"]
    | {"num_hidden_layers": 4, "decoder_sparse_step": 2, "moe_latent_size": 8},
}
MODELS["shortcut"] = {
    "architecture": "moe_fragment",
    "config": MODELS["latent"]["config"] | {"moe_shortcut": 2},
}
EVERYWHERE: dict[str, dict[str, Any]] = {
    "placement": {"policy": "replicated", "table": None},
    "experts": {"exchange": "local"},
}
"""Recipe sections for fully replicated experts with local routing."""
PLACEMENT = {"policy": "manual", "table": {"ada": [0, 2, 5], "bob": [1, 3, 4]}}


def recipe_for(
    home: Path,
    *,
    name: str = "run",
    sizes: tuple[int, ...] = (2, 1),
    model: str = "fragment",
    zero: str = "zero1-fp32",
    config: dict[str, Any] | None = None,
    sections: dict[str, dict[str, Any]] | None = None,
    **train: Any,
) -> dict[str, Any]:
    """Return a tiny recipe as a dictionary, with its data under `home` and the run directory `home/name`.

    `config` overrides the model's configuration, `train` the `train` section, and `sections` any other section.
    """
    text = home / "text.txt"
    if not text.exists():
        home.mkdir(parents=True, exist_ok=True)
        text.write_text(story())
    chosen = MODELS[model]
    recipe: dict[str, Any] = {
        "name": name,
        "out": str(home),
        "model": {**chosen, "config": {**chosen["config"], **(config or {})}},
        "data": {
            "domains": {"text": {"source": "files", "files": str(text)}},
            "sequence_length": 16,
            "eval_sequences": 4,
            "cache_dir": str(home / "cache"),
        },
        "topology": topology_of(sizes).to_dict(),
        "placement": PLACEMENT,
        "train": {
            "steps": 6,
            "global_batch_size": 5,
            "shares": {"ada": 3, "bob": 2},
            "learning_rate": 1e-2,
            "checkpoint_every": 0,
            **to_standard(train, "train."),
        },
        "deepspeed": {"config": str(DEEPSPEED / f"{zero}.json")},
    }
    for section, fields in to_standard(sections or {}).items():
        recipe[section] = {**recipe.get(section, {}), **fields}
    return recipe


def story() -> str:
    """Return a deterministic text of 3,000 words."""
    words = ("the", "expert", "tokens", "wander", "over", "slow", "links", "home", "again", "and", "learn")
    generator = torch.Generator().manual_seed(7)
    chosen = torch.randint(0, len(words), (3000,), generator=generator).tolist()
    return " ".join(words[index] for index in chosen)


def load(recipe: dict[str, Any]) -> Any:
    """Inline the DeepSpeed configuration and validate the recipe."""
    import json

    from moe_fragment.settings.recipe import Recipe

    data = {**recipe, "deepspeed": dict(recipe["deepspeed"])}
    if isinstance(path := data["deepspeed"]["config"], str):
        data["deepspeed"]["config"] = json.loads(Path(path).read_text())
    return Recipe.from_dict(data)


@contextlib.contextmanager
def shared_world(rank: Rank) -> Iterator[Any]:
    """Yield a `World` whose `FleetManager` uses the test fleet's fabric instead of connecting."""
    from moe_fragment.fault_tolerance.watchdog import Peer
    from moe_fragment.runtime import connection
    from moe_fragment.runtime.process_group import World

    fabric = rank.fabric

    def connect(*_: Any, adopted: Sequence[str], replicas: bool, **__: Any) -> Any:
        """Replace `connect` for a fleet that is already connected."""
        fabric.failed_over = tuple(adopted)
        if replicas:
            fabric.request_rendezvous()  # opens new replica links
        return fabric

    cluster = NAMES[rank.place.cluster]
    world = World(cluster, rank.place.rank, rank.place.size, coordinator="")
    world.device = torch.device(rank.place.device)
    world.watchdog = SimpleNamespace(
        this=Peer.this(cluster, rank.place.rank), peers=[], exit_if_evicted=lambda *_: None
    )
    with (
        mock.patch.object(connection, "connect", connect),
        separate_gathers(fabric),
        mock.patch.object(fabric, "close"),
        mock.patch.object(fabric, "on_replica_links", fabric.on_replica_links),
    ):
        fabric.meter.drain()
        yield world


@contextlib.contextmanager
def run_on(rank: Rank, recipe: dict[str, Any]) -> Iterator[Any]:
    """Yield a prepared `RecipeTrainer` on the test fleet."""
    from moe_fragment.train.trainer import RecipeTrainer

    with shared_world(rank) as world:
        run: Any = RecipeTrainer(load(recipe), world)
        with run.fleet:
            run.prepare()
            try:
                yield run
            finally:
                run.fleet.backend.destroy()
                if run.recipe.sync.is_asynchronous:
                    # The fabric stays open, so an unfinished run's server would read the next case's messages.
                    rank.fabric.request_rendezvous()


def train(rank: Rank, recipe: dict[str, Any]) -> int:
    """Train to the last step, and return the step that the attempt started from."""
    with run_on(rank, recipe) as run:
        began: int = run.fleet.progress.step
        run.train()
    return began


def train_at_paces(rank: Rank, recipe: dict[str, Any], seconds: list[float]) -> int:
    """Train with simulated compute times per sequence, and return the starting step."""
    with run_on(rank, recipe) as run:
        began: int = run.fleet.progress.step
        cluster = rank.place.cluster
        balancer = run.fleet._loop.data.balancer
        record = balancer.record

        def timed(_compute_s: float) -> None:
            record(seconds[cluster] * run.fleet.batch_shares()[cluster])

        with mock.patch.object(balancer, "record", timed):
            run.train()
    return began


def train_unevenly(rank: Rank, recipe: dict[str, Any], rests: list[float]) -> tuple[int, list[float]]:
    """Sleep `rests` times the fastest step after each step. Return the starting step and each step's end time."""
    ended = []
    took_s = []
    with run_on(rank, recipe) as run:
        began = run.fleet.progress.step
        attempts = run.fleet._loop.attempts

        def slowly() -> Iterator[Any]:
            began_s = time.monotonic()
            yield from attempts()
            ended.append(time.monotonic())
            took_s.append(ended[-1] - began_s)  # includes the peers' sleep, except in the first step
            time.sleep(rests[rank.place.cluster] * min(took_s))

        run.fleet._loop.attempts = slowly
        run.train()
    return began, ended


def refused(rank: Rank, recipe: dict[str, Any]) -> str:
    """Train, and return the resulting error as text."""
    try:
        with run_on(rank, recipe) as run:
            run.train()
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "it ran"


def train_to(rank: Rank, recipe: dict[str, Any], last: int) -> int:
    """Train and save each step up to `last`, as if interrupted there. Return the starting step."""
    with run_on(rank, recipe) as run:
        began: int = run.fleet.progress.step
        while run.fleet.progress.step < last:
            run.step()
            run.fleet._loop.saver.save()
    return began


def train_on_a_full_disk(rank: Rank, recipe: dict[str, Any], full: int) -> str:
    """Fill the disk of the first cluster's rank `full` at the second checkpoint. Rank 0 fails on the tokenizer."""
    from moe_fragment.checkpoint import format as checkpoint
    from moe_fragment.data.tokenizer import PreTrainedTokenizerFast

    write = checkpoint.write_rank_file
    written = list[Path]()

    def no_space_for_words(_tokenizer: Any, folder: Path) -> None:
        written.append(folder)
        if len(written) > 1 and (rank.place.cluster, full) == (0, 0):
            raise Exception("No space left on device (os error 28)")

    def no_space(path: Path, tensors: dict[str, torch.Tensor]) -> Any:
        if "step-00000003" in str(path) and (rank.place.cluster, rank.place.rank, full) == (0, 1, 1):
            raise OSError(28, "No space left on device")
        return write(path, tensors)

    with (
        mock.patch.object(checkpoint, "write_rank_file", no_space),
        mock.patch.object(PreTrainedTokenizerFast, "save_pretrained", no_space_for_words),
    ):
        return refused(rank, recipe)


def heal_on_a_full_disk(rank: Rank, recipe: dict[str, Any]) -> str:
    """Restore a checkpoint from a peer onto a full disk."""
    from moe_fragment.fault_tolerance import peer_restore as heal

    def no_space(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    with mock.patch.object(heal.Inbox, "take", no_space):
        return refused(rank, recipe)


def moved_halfway(rank: Rank, recipe: dict[str, Any]) -> str:
    """Move experts, and fail the last cluster just before its new checkpoint replaces the old one."""
    from moe_fragment.fault_tolerance.transaction import CheckpointTransaction

    def die(*_: Any) -> None:
        raise OSError(5, "Input/output error")

    # The first cluster keeps its new checkpoint, as if it had been killed.
    fault = ("apply", die) if rank.place.cluster else ("roll_back", lambda _: None)
    with mock.patch.object(CheckpointTransaction, *fault):
        return refused(rank, recipe)


def restore_weights(rank: Rank, recipe: dict[str, Any]) -> tuple[list[str], bool, int]:
    """Restore weights only. Return the tensor kinds read, whether the weights match, and the number of moments."""
    from moe_fragment.checkpoint.canonical_state import restore
    from moe_fragment.checkpoint.format import Checkpoint, checkpoint_path

    kinds: set[str] = set()
    with run_on(rank, recipe) as run:
        shards = run.fleet._loop.executor.shards
        last = Checkpoint(checkpoint_path(run.fleet.directory, run.fleet.progress.step))
        masters = [master.clone() for master in shards.masters()]
        for flat, master in enumerate(shards.masters()):
            master.data.zero_()
            shards.set_moments(flat, {})

        def read(kind: str, name: str, offset: int, size: int) -> torch.Tensor:
            kinds.add(kind)
            return last.read(kind, name, offset, size)

        restore(shards, read, last.manifest.steps, moments=False)
        same = all(
            torch.equal(
                one[shard.position : shard.position + shard.size], other[shard.position :][: shard.size]
            )
            for shard in shards.shards
            for one, other in [(shards.masters()[shard.flat], masters[shard.flat])]
        )
        return sorted(kinds), same, sum(len(shards.moments(flat)) for flat in range(len(masters)))


def train_poisoned(rank: Rank, recipe: dict[str, Any], poisoned: tuple[int, ...]) -> str:
    """Inject a NaN gradient on the last cluster in the given steps, and return the outcome as text."""
    try:
        with run_on(rank, recipe) as run:
            shards = run.fleet._loop.executor.shards
            gradient = shards.gradient

            def poison(flat: int) -> torch.Tensor:
                result: torch.Tensor = gradient(flat)
                if flat == 0 and rank.place.cluster == 1 and run.fleet.progress.step in poisoned:
                    result[0] = float("nan")
                return result

            with mock.patch.object(shards, "gradient", poison):
                run.train()
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "it ran"


def train_unmerged(rank: Rank, recipe: dict[str, Any]) -> str:
    """Fail every transfer of the final outer step on the last cluster, and return the outcome as text."""
    try:
        with run_on(rank, recipe) as run:
            send = rank.fabric.collective

            def fail_at_the_end(*arguments: Any, **options: Any) -> Any:
                transfer = send(*arguments, **options)
                if run.fleet.progress.step == recipe["train"]["steps"] and rank.place.cluster:
                    result = transfer.wait()[1]
                    return SimpleNamespace(wait=lambda: (False, result))
                return transfer

            with mock.patch.object(rank.fabric, "collective", fail_at_the_end):
                run.train()
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return "it ran"


def sync_state(rank: Rank, recipe: dict[str, Any]) -> dict[tuple[str, str], torch.Tensor]:
    """Return this rank's sync state right after a start, by kind and parameter."""
    with run_on(rank, recipe) as run:
        return {
            (kind, name): values.clone()
            for kind, name, _, values in run.fleet._loop.executor.sync.state_tensors()
        }


def merged_by(rank: Rank, recipe: dict[str, Any]) -> dict[str, int]:
    """Return each cluster's data position at the last outer step, right after a start."""
    with run_on(rank, recipe) as run:
        merged: dict[str, int] = run.fleet.progress.merged_by
        return merged


def sequences_read(rank: Rank, recipe: dict[str, Any], last: int) -> list[int]:
    """Train to step `last` and save. Return the indices of the sequences that this rank read."""
    numbers: list[int] = []
    with run_on(rank, recipe) as run:
        read = run.data.sequences

        def watch(start: int, count: int) -> torch.Tensor:
            numbers.extend(range(start, start + count))
            result: torch.Tensor = read(start, count)
            return result

        with mock.patch.object(run.data, "sequences", watch):
            while run.fleet.progress.step < last:
                run.step()
        run.fleet._loop.saver.save()
    return numbers


def state_of(home: Path, recipe: dict[str, Any], step: int) -> dict[str, torch.Tensor]:
    """Return the contents of all clusters' checkpoints, under keys that are independent of the rank layout.

    Weights and moments by canonical name (the trunk once per cluster), the sync's state, router biases, random states,
    step counts and the data position.
    """
    from moe_fragment.checkpoint.canonical_state import KINDS
    from moe_fragment.checkpoint.format import Checkpoint, checkpoint_path
    from moe_fragment.sync.state import FEEDBACK, IN_FLIGHT, LOST, OUTER, VELOCITY

    result: dict[str, torch.Tensor] = {}
    for cluster in recipe["train"]["shares"]:
        checkpoint = Checkpoint(checkpoint_path(home / recipe["name"] / cluster, step))
        manifest = checkpoint.manifest
        for name, size in manifest.sizes.items():
            for kind in KINDS:
                if checkpoint.holds(kind, name) or (step and manifest.optimizer == "adamw"):
                    result[f"{cluster} {kind} {name}"] = checkpoint.read(kind, name, 0, size)
            result[f"{cluster} steps {name}"] = torch.tensor(manifest.steps[name] if step else 0.0)
        for kind in (OUTER, VELOCITY, FEEDBACK, LOST, IN_FLIGHT):
            for name in checkpoint.names(kind):
                result[f"{cluster} {kind} {name}"] = checkpoint.read(kind, name, 0, manifest.sizes[name])
        for kind in ("buffer", "random"):
            for name in checkpoint.names(kind):
                extra = checkpoint.extra(f"{kind}|{name}|0")
                assert extra is not None
                result[f"{cluster} {kind} {name}"] = extra
        result[f"{cluster} consumed"] = torch.tensor(manifest.consumed)
    return result


def losses_of(home: Path, recipe: dict[str, Any]) -> dict[tuple[str, int], float]:
    """Loss by cluster and step."""
    from moe_fragment.observe import RunLog

    steps = RunLog(home / recipe["name"]).steps
    return {(row.cluster, row.step): row.loss for row in steps.itertuples()}


def shown_by_tensorboard(directory: Path) -> dict[str, dict[int, float]]:
    """Value by step of every scalar of a cluster's directory, as TensorBoard reads them."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(directory)).Reload()
    return {tag: {one.step: one.value for one in events.Scalars(tag)} for tag in events.Tags()["scalars"]}
