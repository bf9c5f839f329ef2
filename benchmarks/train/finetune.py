"""Tokens per CPU second of a fine-tuning recipe, against TRL's SFTTrainer or DPOTrainer with peft in one process.

Both sides train the same adapters in fp32 on the same examples in each step, with one thread per process, one
micro-batch, and the recipe's activation checkpointing. The two clusters have an unlimited link, and their CPU times are
added. The first step is a warm-up. The sides run one after the other, because they do not fit into memory together.
"""

from __future__ import annotations

import json
import random
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import constants as hub_constants

from benchmarks.fleet import (
    Rank,
    Wiring,
    answer,
    command_line,
    peak_bytes,
    say,
    start,
    table,
)
from benchmarks.workers import ANSWER_TIMEOUT_S
from moe_fragment import Recipe
from moe_fragment.models.trainable import select_trainable
from moe_fragment.shipped import home
from moe_fragment.train.data_agreement import open_data
from moe_fragment.train.model_builder import build_meta_model, configuration_of

COLUMNS = {
    "trainer": "{trainer}",
    "tokens per CPU second": "{rate:.1f}",
    "peak memory of a process, GB": "{peak_gb:.1f}",
    "loss of the last step": "{loss:.5f}",
}


def reference_model(recipe: Recipe, trainable_tokens: list[int] | None = None) -> Any:
    """Load the recipe's model in plain transformers and peft, with the initial LoRA factors of the run."""
    import peft
    from transformers import AutoModelForCausalLM

    config = recipe.model
    model = AutoModelForCausalLM.from_pretrained(config.pretrained, dtype=torch.float32, **config.config)
    if config.lora is None:
        select_trainable(model, config)
        return model
    if config.adapter is not None:
        return peft.PeftModel.from_pretrained(model, config.adapter, is_trainable=True)
    adapters = adapters_of(recipe)
    if trainable_tokens:
        adapters.peft_config.trainable_token_indices = dict.fromkeys(
            ("embed_tokens", "lm_head"), trainable_tokens
        )
    model = peft.get_peft_model(model, adapters.peft_config)
    _load_initial_factors(model, adapters, config.seed)
    return model


def adapters_of(recipe: Recipe) -> Any:
    """Return the names and shapes of the recipe's adapters, without loading weights."""
    return select_trainable(build_meta_model(configuration_of(recipe), "eager"), recipe.model)


def _load_initial_factors(model: Any, adapters: Any, seed: int) -> None:
    import peft

    state = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    for adapter in adapters.by_weight.values():
        state |= adapter.to_peft(*(adapters.initial_factor(name, seed) for name in (adapter.a, adapter.b)))
    assert not peft.set_peft_model_state_dict(model, state).unexpected_keys


def rows_in_training_order(recipe: Recipe) -> list[dict[str, Any]]:
    """Return the rows of the recipe's only JSON Lines file in the order in which the fleet reads them, unpacked."""
    fleet = recipe.fleet()
    (domain,) = recipe.data.domains
    lines = Path(recipe.data.paths(domain, fleet.names[0])["files"]).read_text().splitlines()
    clusters = [
        (open_data(recipe, name), size) for name, size in zip(fleet.names, recipe.batches(fleet), strict=True)
    ]
    return [
        json.loads(lines[data.locate(step * size + row)[1]])
        for step in range(recipe.train.steps)
        for data, size in clusters
        for row in range(size)
    ]


def trainer_arguments(recipe: Recipe) -> dict[str, Any]:
    """Return the arguments with which a TRL trainer takes the same steps as the recipe."""
    train = recipe.train
    return {
        "output_dir": recipe.out,
        "max_steps": train.steps,
        "per_device_train_batch_size": train.global_batch_size,
        "train_sampling_strategy": "sequential",
        "max_length": recipe.data.sequence_length + 1,
        "pad_to_multiple_of": None,
        "learning_rate": train.learning_rate,
        "lr_scheduler_type": "constant",
        "adam_beta1": train.betas[0],
        "adam_beta2": train.betas[1],
        "adam_epsilon": train.eps,
        "weight_decay": train.weight_decay,
        "max_grad_norm": train.max_grad_norm,
        "activation_checkpointing": bool(recipe.model.activation_checkpointing),
        "bf16": False,
        "use_cpu": True,
        "logging_steps": 1,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
    }


def sft_trainer(recipe: Recipe, rows: Sequence[dict[str, Any]], tokenizer: Any, **options: Any) -> Any:
    """Build an SFTTrainer that reads `rows` in order, with the recipe's optimizer at a constant learning rate."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    arguments = SFTConfig(**trainer_arguments(recipe), **options)
    dataset = Dataset.from_list(list(rows))
    return SFTTrainer(reference_model(recipe), arguments, train_dataset=dataset, processing_class=tokenizer)


def dpo_trainer(recipe: Recipe, rows: Sequence[dict[str, Any]], tokenizer: Any) -> Any:
    """Like `sft_trainer`, for preference pairs."""
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    # A continued adapter gets a merged model as its reference. TRL would add a copy of the adapter instead, which
    # peft 0.22 creates with other ranks if the model has both routed experts and dense MLPs.
    adapters = None if recipe.model.adapter else adapters_of(recipe)
    base = recipe
    if adapters:
        base = recipe.model_copy(update={"model": recipe.model.model_copy(update={"lora": None})})
    ref_model = None if adapters else reference_model(base)
    trainer = DPOTrainer(
        reference_model(base),
        ref_model=ref_model.merge_and_unload() if recipe.model.adapter else ref_model,
        peft_config=adapters.peft_config if adapters else None,
        args=DPOConfig(**trainer_arguments(recipe), beta=recipe.train.dpo_beta),
        train_dataset=Dataset.from_list(list(rows)),
        processing_class=tokenizer,
    )
    if adapters:
        _load_initial_factors(trainer.model, adapters, recipe.model.seed)
    return trainer


def preference_overrides(directory: Path) -> list[str]:
    """Write pairs that reject the answer to another question. Return the overrides for DPO with `finetune`."""
    overrides = ["data.domains.helpdesk.format=preference"]
    for field, name in (("files", "helpdesk.jsonl"), ("eval_files", "helpdesk-eval.jsonl")):
        lines = (home() / "recipes" / "data" / name).read_text().splitlines()
        chats = [json.loads(line)["messages"] for line in lines]
        generator = random.Random(0)
        with (directory / name).open("w") as file:
            for *prompt, chosen in chats:
                rejected = generator.choice([chat[-1] for chat in chats if chat[-1] != chosen])
                file.write(json.dumps({"prompt": prompt, "chosen": [chosen], "rejected": [rejected]}) + "\n")
        overrides.append(f"data.domains.helpdesk.{field}={directory / name}")
    return overrides


def train_cluster(rank: Rank, recipe: Recipe) -> dict[str, Any]:
    """Train one cluster; return the CPU clock after each step, the tokens of each step, and the last loss."""
    from moe_fragment.backends.objective import MicroBatch
    from moe_fragment.building.builder import ModelBuilder
    from moe_fragment.building.spec import ModelSpec
    from moe_fragment.runtime.optimizer_step import StepExecutor
    from moe_fragment.settings.optimizer import OptimizerConfig
    from moe_fragment.train.losses import recipe_objective

    fleet = recipe.fleet()
    name = fleet.names[rank.cluster]
    size = recipe.batches(fleet)[rank.cluster]
    data = open_data(recipe, name)
    builder = ModelBuilder(recipe, ModelSpec(recipe.model, data.tokenizer), rank.fabric, lambda *_: None)
    builder.load(recipe)
    backend = builder.initialize(recipe, OptimizerConfig.of(recipe.train))
    objective = recipe_objective(recipe)
    backend.record_reference(copies_weights=objective.reference and recipe.model.lora is None)
    stepper = StepExecutor(
        backend,
        rank.fabric,
        expected_tokens=recipe.train.global_batch_size * recipe.data.sequence_length,
        clip_norm=recipe.train.max_grad_norm,
        sync=recipe.sync,
        router_bias_update_rate=builder.info.router_bias_update_rate,
    )
    clock_s = []
    tokens = []
    for step in range(recipe.train.steps):
        batch = data.collate(data.sequences(step * size, size))
        with stepper.begin(step) as scope:
            totals = objective.train(backend, [MicroBatch(batch, size)], stepper.expected_tokens)
            gradients = stepper.reduce(step)
            vote = stepper.vote(scope, totals, gradients.norms)
        report = stepper.apply(gradients, vote)
        del gradients
        clock_s.append(time.process_time())
        tokens.append(batch.input_tokens)
    return {"clock_s": clock_s, "tokens": tokens, "loss": report.loss, "peak": peak_bytes()}


def train_trl(recipe: Recipe) -> dict[str, Any]:
    """Train with TRL and return the same measurements as `train_cluster`.

    TRL needs prompt/completion rows to mask the prompt under this chat template.
    """
    from transformers import AutoTokenizer, PrinterCallback, TrainerCallback

    clock_s = []

    class Clock(TrainerCallback):
        def on_step_end(self, *args: Any, **kwargs: Any) -> None:
            clock_s.append(time.process_time())

    rows = rows_in_training_order(recipe)
    tokenizer = AutoTokenizer.from_pretrained(recipe.model.pretrained)
    if recipe.objective.name == "dpo":
        trainer = dpo_trainer(recipe, rows, tokenizer)
    else:
        rows = [{"prompt": row["messages"][:-1], "completion": row["messages"][-1:]} for row in rows]
        trainer = sft_trainer(recipe, rows, tokenizer)
    trainer.add_callback(Clock())
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    return {"clock_s": clock_s, "loss": trainer.state.log_history[-2]["loss"], "peak": peak_bytes()}


def main() -> None:
    parser = command_line("finetune", __doc__)
    parser.add_argument("overrides", nargs="*", help="changes to the recipe")
    parser.add_argument("--recipe", default="finetune", help="a recipe that reads one JSON Lines file")
    parser.add_argument("--quantization", help="add a row with this model.expert_quantization")
    parser.add_argument("--steps", type=int, default=3, help="timed steps")
    parser.add_argument("--dpo", action="store_true", help="train on preference pairs, against DPOTrainer")
    options = parser.parse_args()
    hub_constants.HF_HUB_DISABLE_TELEMETRY = True  # TRL reports its use by default
    torch.set_num_threads(1)
    wiring = Wiring(sizes=(1, 1))
    with tempfile.TemporaryDirectory() as out:
        fixed = [f"out={out}", f"topology={json.dumps(wiring.topology().to_dict())}"]
        fixed.append("train.gradient_accumulation_steps=1")
        if options.dpo:
            fixed += preference_overrides(Path(out))
        variants = {"moe_fragment, two clusters": []}
        if options.quantization:
            override = f"model.expert_quantization={options.quantization}"
            variants[f"the same with {options.quantization} experts"] = [override]
        recipes = [
            Recipe.load(options.recipe, [*options.overrides, *fixed, *more]).with_steps(options.steps + 1)
            for more in variants.values()
        ]
        sides = {}
        for name, recipe in zip(variants, recipes, strict=True):
            say(name)
            with start(wiring) as (group,):
                clusters = group.run(train_cluster, recipe, timeout_s=recipe.train.steps * ANSWER_TIMEOUT_S)
            sides[name] = clusters
        say("TRL")
        sides["TRL + peft"] = [train_trl(recipes[0])]
    tokens = sum(sum(cluster["tokens"][1:]) for cluster in clusters)
    rows = [
        {
            "trainer": trainer,
            "rate": tokens / sum(process["clock_s"][-1] - process["clock_s"][0] for process in processes),
            "peak_gb": max(process["peak"] for process in processes) / 1e9,
            "loss": processes[0]["loss"],
        }
        for trainer, processes in sides.items()
    ]
    ratio = rows[0]["rate"] / rows[-1]["rate"]
    text = f"{table(COLUMNS, rows)}\n\nRatio: {ratio:.2f}, at {tokens / options.steps:,.0f} tokens per step"
    answer("finetune", {"rows": rows, "ratio": ratio}, text, as_json=options.json)


if __name__ == "__main__":
    main()
