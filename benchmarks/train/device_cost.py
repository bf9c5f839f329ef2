"""Count the operators and host waits of a step with two micro-batches in bf16 on the simulated accelerator.

Fine-tuning trains a narrow Qwen3-MoE with LoRA and activation checkpointing on chat data. The baseline is stock
transformers, peft and DeepSpeed in one process. Pre-training trains a narrow FragmentMoe without compilation, with the
settings that `init` writes for the tutorial's 60B model. Counts are exact, but they are not times.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks import fleet
from moe_fragment.selftest.recipes import write_chats
from tests.fleet.harness import Fleets, Rank, topology_of
from tests.simulated_accelerator import Event, Trace, trace
from tests.simulated_accelerator.native import unavailable_reason

MICRO_BATCHES = 2
SEQUENCE_LENGTH = 256
WARMUP_STEPS = 2
LORA = {"r": 16, "lora_alpha": 32}
DEEPSPEED = fleet.ROOT / "ds_configs" / "zero1-bf16.json"
PRETRAINING_DEEPSPEED = fleet.ROOT / "ds_configs" / "zero2-bf16.json"
STOCK = "stock"
PRETRAINING = "pre-training"
PRETRAINING_OVERRIDES = [
    "train.optimizer=muon",
    "train.weight_decay=0.1",
    "experts.interleave=2",
    "experts.dispatch_quantization=int8",
    "experts.expert_parallel=true",
    "sync.codec=int8",
]
VARIANTS: dict[str, tuple[tuple[int, ...], list[str]]] = {
    "one-cluster": ((1,), []),
    "dispatch": ((1, 1), []),
    "dispatch-int4": ((1, 1), ["model.expert_quantization=int4"]),
    "replicas": ((1, 1), ["experts.exchange=replicas"]),
    PRETRAINING: ((2, 2), PRETRAINING_OVERRIDES),
}
"""The cluster sizes and recipe overrides of each variant."""
TRANSFER_MODULES = (
    "moe_fragment/experts/counts.py",
    "moe_fragment/fabric/transfer_queue.py",
    "moe_fragment/sync/sharded/redistribution.py",
)
"""The modules that wait for tokens, their counts or gradients before sending them."""
_SHARED_FIELDS = (
    "hidden_size",
    "moe_intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "num_experts_per_tok",
)


def save_model(directory: Path, layers: int = 4, experts: int = 128) -> Path:
    """Write the checkpoint to fine-tune, and return `directory`."""
    from moe_fragment.selftest.worker.base_model import save_base_model

    fields = {
        "hidden_size": 64,
        "moe_intermediate_size": 32,
        "num_hidden_layers": layers,
        "num_attention_heads": 2,
        "num_key_value_heads": 1,
        "num_experts": experts,
        "num_experts_per_tok": 8,
        "norm_topk_prob": True,
    }
    save_base_model(directory, fields)
    return directory


def measure(fleets: Fleets, model: Path, variant: str, overrides: Sequence[str] = ()) -> Trace:
    """Return the events of one step on the first rank."""
    if variant == STOCK:
        return fleets(1, simulated=True).run(_trace_stock, model)[0][0]
    sizes, settings = VARIANTS[variant]
    with tempfile.TemporaryDirectory() as directory:
        recipe = _write_recipe(Path(directory), model, sizes, is_new=variant == PRETRAINING)
        return fleets(*sizes, simulated=True).run(_trace_recipe, recipe, [*settings, *overrides])[0][0]


def is_transfer(wait: Event) -> bool:
    """Return whether a wait is for data that is sent to another cluster."""
    is_for_statistics = any(line.startswith("moe_fragment/experts/statistics.py") for line in wait.stack)
    return _caller(wait).startswith(TRANSFER_MODULES) and not is_for_statistics


def summarize(events: Trace) -> dict[str, int]:
    """Return the counts of a step."""
    transfers = sum(map(is_transfer, events.waits))
    return {
        "operators": len(events.operators),
        "grouped_mm": sum(event.name == "_grouped_mm" for event in events.operators),
        "transfer_waits": transfers,
        "other_waits": len(events.waits) - transfers,
    }


def describe_lines(events: Trace, limit: int = 20) -> str:
    """List the source lines with the most operators, and those with the most waits."""
    groups = {
        "operators": events.operators,
        "transfer waits": [wait for wait in events.waits if is_transfer(wait)],
        "other waits": [wait for wait in events.waits if not is_transfer(wait)],
    }
    lines = []
    for title, group in groups.items():
        lines.append(f"{title}:")
        for caller, count in Counter(map(_caller, group)).most_common(limit):
            names = Counter(event.name for event in group if _caller(event) == caller)
            lines.append(f"{count:6} {caller} ({', '.join(name for name, _ in names.most_common(4))})")
    return "\n".join(lines)


def _caller(event: Event) -> str:
    """Return the innermost source line outside the helpers that copy between host and device."""
    callers = (line for line in event.stack if not line.startswith("moe_fragment/codecs/staging.py"))
    return next(callers, event.line)


def _new_model(like: Path) -> dict[str, Any]:
    """Return the recipe section of a new FragmentMoe with the sizes of a checkpoint."""
    sizes = json.loads((like / "config.json").read_text())
    return {
        "config": {
            **{name: sizes[name] for name in _SHARED_FIELDS},
            "num_experts": sizes.get("num_experts") or sizes["num_local_experts"],
            "moe_latent_size": sizes["hidden_size"] // 2,
            "num_shared_experts": 1,
            "scoring": "sigmoid",
            "router_bias": True,
            "router_aux_loss_coef": 1e-4,
        }
    }


def _write_recipe(directory: Path, model: Path, sizes: tuple[int, ...], *, is_new: bool) -> Path:
    topology = topology_of(sizes).to_dict()
    for cluster in topology["clusters"]:
        cluster["accelerator"] = "h100"
    recipe = {
        "name": "run",
        "out": str(directory),
        "topology": topology,
        "deepspeed": {"config": str(DEEPSPEED)},
        "model": {"pretrained": str(model), "lora": LORA, "activation_checkpointing": True},
        "data": {
            "domains": {"train": {"source": "files", "files": str(write_chats(directory))}},
            "sequence_length": SEQUENCE_LENGTH,
            "cache_dir": str(directory / "cache"),
        },
        "train": {
            "steps": 10,
            "global_batch_size": 4 * MICRO_BATCHES * sum(sizes),
            "gradient_accumulation_steps": MICRO_BATCHES,
            "weight_decay": 0,
        },
    }
    if is_new:
        recipe["model"] = _new_model(model)
        recipe["deepspeed"] = {"config": str(PRETRAINING_DEEPSPEED)}
        recipe["data"]["tokenizer"] = str(model)
    path = directory / "recipe.yaml"
    path.write_text(json.dumps(recipe))
    return path


def _trace_step(step: Callable[[], Any]) -> Trace:
    for _ in range(WARMUP_STEPS):
        step()
    with trace() as events:
        step()
    return events


def _trace_recipe(rank: Rank, path: Path, overrides: list[str]) -> Trace:
    from moe_fragment import Recipe
    from moe_fragment.train.trainer import RecipeTrainer
    from tests.train.runs import shared_world

    with shared_world(rank) as world:
        trainer = RecipeTrainer(Recipe.load(path, overrides), world)
        with trainer.fleet:
            trainer.prepare()
            events = _trace_step(trainer.step)
            # A cluster that is still in its step would take the end of this run for a failure.
            trainer.fleet.fabric.gather("traced", True)
            trainer.fleet.backend.destroy()
    return events


def _trace_stock(rank: Rank, path: Path) -> Trace:
    import peft
    import torch
    from transformers import AutoModelForCausalLM

    from moe_fragment.backends.deepspeed.baseline import build_plain_engine

    model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.bfloat16)
    model.activation_checkpointing_enable()
    lora = peft.LoraConfig(
        **LORA,
        target_modules=["q_proj", "k_proj", "v_proj", "o_proj"],
        target_parameters=["experts.gate_up_proj", "experts.down_proj"],
    )
    model = peft.get_peft_model(model, lora).to(rank.place.device).train()
    optimizer = torch.optim.AdamW(
        [weight for weight in model.parameters() if weight.requires_grad], fused=True
    )
    config = json.loads(DEEPSPEED.read_text()) | {"gradient_accumulation_steps": MICRO_BATCHES}
    engine = build_plain_engine(model, optimizer, config, clip_norm=1.0)

    def step() -> None:
        for _ in range(MICRO_BATCHES):
            tokens = torch.randint(model.config.vocab_size, (1, SEQUENCE_LENGTH)).to(rank.place.device)
            engine.backward(engine(input_ids=tokens, labels=tokens, use_cache=False).loss)
            engine.step()

    events = _trace_step(step)
    engine.destroy()
    return events


def _save_model_on(rank: Rank, *arguments: Any) -> None:
    save_model(*arguments)


def main() -> None:
    parser = fleet.command_line(
        "device_cost",
        __doc__,
        """  operators        kernel launches and copies per step, on the first rank
  grouped matmuls  those of the operators that multiply by the experts' weights or adapters
  transfer waits   times that a thread waits for data that it sends to another cluster
  other waits      all other times that a thread waits for the device""",
    )
    parser.add_argument("--variant", action="append", choices=VARIANTS, help="repeatable; default all")
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--experts", type=int, default=128)
    parser.add_argument("--lines", type=int, default=0, metavar="N", help="list the N costliest source lines")
    parser.add_argument(
        "overrides", nargs="*", metavar="section.field=value", help="recipe fields to override"
    )
    options = parser.parse_args()
    if reason := unavailable_reason():
        parser.error(reason)
    rows = []
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Fleets()) as fleets:
        # A rank has already imported transformers.
        fleets(1, simulated=True).run(_save_model_on, Path(directory), options.layers, options.experts)
        for variant in (STOCK, *(options.variant or VARIANTS)):
            fleet.say(f"measuring {variant}")
            events = measure(fleets, Path(directory), variant, options.overrides)
            rows.append({"variant": variant, **summarize(events)})
            if options.lines:
                fleet.say(describe_lines(events, options.lines))
    for row in rows:
        row["ratio"] = row["operators"] / rows[0]["operators"]
    columns = {
        "variant": "{variant}",
        "operators": "{operators:,}",
        "against stock": "{ratio:.2f}",
        "grouped matmuls": "{grouped_mm}",
        "transfer waits": "{transfer_waits}",
        "other waits": "{other_waits}",
    }
    fleet.answer("device_cost", {"rows": rows}, fleet.table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
