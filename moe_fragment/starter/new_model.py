"""Proposes a recipe that pre-trains a new model: its architecture, its tokenizer, and then the plan."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from moe_fragment.data.lengths import LengthSample
from moe_fragment.data.tokenizer import run_tokenizer
from moe_fragment.data.tokenizer_training import is_tokenized, train_tokenizer
from moe_fragment.planning.architecture import NATIVE_MODEL_TYPE
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.design import scaling
from moe_fragment.planning.design.architecture import MIN_PARAMETERS, Design
from moe_fragment.planning.design.comparison import PlannedDesign
from moe_fragment.planning.design.quality import gain_share
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.loss_penalty import SMALLEST
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter import pretraining
from moe_fragment.starter.budget import Budget
from moe_fragment.starter.model_design import ModelDesigner
from moe_fragment.starter.plan import default_fields, plan
from moe_fragment.starter.proposal import Proposal, complete, count_steps, fleet_for, job_for
from moe_fragment.starter.request import Request
from moe_fragment.train.model_builder import configuration_of
from moe_fragment.train.preflight.data_lengths import corpus_passes, read_sample, with_workload
from moe_fragment.train.preflight.planned_recipe import written_fields
from moe_fragment.units import format_count

_BYTES_PER_TOKEN = 4.0
"""A rough figure for a trained tokenizer, which serves only to design the model."""
_DESIGNED_FIELDS = (
    "hidden_size",
    "num_hidden_layers",
    "num_experts",
    "decoder_sparse_step",
    "moe_latent_size",
)
_OTHER_PATTERNS = ("model.config.first_k_dense", "model.config.mlp_only_layers")
_MUON_REASON = "needs fewer steps than AdamW, at the same learning rate (arXiv:2502.16982)"
_REASONS = {
    "hidden_size": "width and depth follow from the size",
    "num_hidden_layers": "decoder layers",
    "num_attention_heads": "query heads",
    "num_key_value_heads": "larger models share each among four query heads",
    "head_dim": "width of a head",
    "max_position_embeddings": "the longest sequence",
    "initializer_range": "falls with the square root of the width (arXiv:1910.05895)",
    "decoder_sparse_step": "only every n-th layer has experts, so tokens cross the links less often",
    "intermediate_size": "width of the MLP in the other layers",
    "moe_latent_size": "tokens are dispatched at this width",
    "moe_shortcut": "this many layers compute while tokens are in transit",
    "num_experts": "per MoE layer; they hold most of the parameters",
    "num_experts_per_tok": "more of them if they are narrow",
    "moe_intermediate_size": "inner width of an expert",
    "num_shared_experts": "computes while tokens are in transit",
    "scoring": "the router of DeepSeek-V3 (arXiv:2412.19437)",
    "routed_scaling_factor": "the square root of the experts per token",
    "router_bias": "balances the experts' load without a large loss term",
    "router_aux_loss_coef": "only prevents extreme imbalance within a sequence",
}


def propose_new_model(request: Request, tokenizer_directory: Path, report: Callable[[str], None]) -> Proposal:
    """Return a pre-training recipe. Unless the request names a tokenizer, one is saved in `tokenizer_directory`.

    Without a size or a budget, the overrides describe the architecture. `report` receives the name of each long phase.

    Raises:
        ConfigError: an input is invalid, or the model does not fit the hardware.
    """
    fields = default_fields(request)
    fields["train"]["optimizer"] = "muon"
    recipe = request.build(fields)
    _check_request(recipe, request)
    sample = read_sample(recipe)
    is_designed = request.size is not None or request.budget is not None
    if sample.is_examples and is_designed:
        raise ConfigError(
            "--data: holds examples such as conversations, but a new model needs plain text; name the column with "
            "data.domains.train.text_column=NAME, or fine-tune a published model with --model"
        )
    reasons = {"train.optimizer=muon": _MUON_REASON}
    notes: list[str] = []
    chosen = None
    tokens = None
    survives_cluster_loss = False
    if is_designed:
        report("designing the model")
        designer = _designer(recipe, request, sample)
        chosen = designer.for_budget() if request.size is None else designer.for_size(request.size)
        notes += designer.notes(chosen)
        tokens = designer.tokens(chosen)
        if request.budget is not None and request.budget.tokens(chosen.row) > 2 * (tokens or math.inf):
            notes.append("the text is too small to use the budget; more text would give a better model")
        vocab_size = chosen.design.vocab_size
        survives_cluster_loss = not designer.allows_pipeline and not chosen.is_pipeline
        _add_design(fields, chosen, request, recipe)
        reasons |= {f"model.config.{name}": reason for name, reason in _REASONS.items()}
    else:
        vocab_size = Design.vocabulary_for(configuration_of(recipe).hidden_size)
    if not request.sets("data.tokenizer") and not sample.is_examples:
        report("training the tokenizer")
        tokenizer = train_tokenizer(recipe.data, recipe.model.config.get("vocab_size", vocab_size))
        tokenizer.save_pretrained(tokenizer_directory)
        fields["data"]["tokenizer"] = str(tokenizer_directory.resolve())
        reasons["data.tokenizer"] = f"{len(tokenizer):,} tokens, trained on the text; a resume needs it too"
    report("planning")
    proposal = plan(
        request.build(fields), request, tokens=tokens, survives_cluster_loss=survives_cluster_loss
    )
    if request.budget is not None:
        proposal = _within_budget(proposal, request, request.budget)
        reasons["train.steps"] = f"what the budget affords, up to {scaling.MAX_EPOCHS} passes over the text"
    return replace(
        proposal,
        reasons={**proposal.reasons, **reasons},
        architecture=_describe(chosen.design) if chosen and not request.sets(*_OTHER_PATTERNS) else "",
        notes=notes,
        warnings=[*proposal.warnings, *_length_warnings(proposal), *_sync_warnings(proposal)],
    )


def _check_request(recipe: Recipe, request: Request) -> None:
    if recipe.model.pretrained:
        raise ConfigError("model.pretrained: cannot be set for a new model; remove --size and --budget")
    if request.budget is not None and request.sets("train.steps", "train.epochs"):
        raise ConfigError(
            "--budget: decides the length of the run; use --size with train.steps or train.epochs"
        )
    if not request.sets("data.tokenizer") and is_tokenized(recipe.data):
        raise ConfigError("--data: is tokenized already; name its tokenizer with data.tokenizer=NAME")
    if request.size is None and request.budget is None:
        return
    if request.replaces("model", "model.config"):
        raise ConfigError(
            "model.config: would replace the design; set single fields, as in model.config.hidden_size=512"
        )
    if recipe.model.architecture != NATIVE_MODEL_TYPE:
        raise ConfigError(
            f"model.architecture: --size and --budget design a FragmentMoe model; for {recipe.model.architecture}, "
            "remove them, and set the fields of model.config"
        )


def _designer(recipe: Recipe, request: Request, sample: LengthSample) -> ModelDesigner:
    given = recipe.model.config
    for name in _DESIGNED_FIELDS:
        value = given.get(name, 1)
        if not (type(value) is int and value >= 1) and not (name == "moe_latent_size" and value is None):
            raise ConfigError(f"model.config.{name}: expected an integer of at least 1, got {value!r}")
    if type(shortcut := given.get("moe_shortcut", 0)) is not int or shortcut < 0:
        raise ConfigError(f"model.config.moe_shortcut: expected an integer of at least 0, got {shortcut!r}")
    has_tokenizer = request.sets("data.tokenizer")
    if not has_tokenizer:
        sample = sample.scaled(1 / _BYTES_PER_TOKEN)
    # The user's fields are valid only together with the designed ones.
    placeholder = recipe.model_copy(update={"model": recipe.model.model_copy(update={"config": {}})})
    job = job_for(placeholder, sample, Design.of_size(MIN_PARAMETERS).shape)
    fleet, unknown_speeds = fleet_for(recipe, job)
    if request.budget is not None and unknown_speeds:
        raise ConfigError(f"--budget: the speed of {join_names(unknown_speeds)} is unknown; use --size")

    def workload(design: Design) -> Job:
        tokens = None if request.budget is None else scaling.optimal_tokens(design.shape)
        resized = request.update(recipe, "data", sequence_length=design.context)
        resized = pretraining.with_workload(resized, request, sample, design.shape, tokens)
        return with_workload(job.model_copy(update={"model": design.shape}), resized, sample)

    return ModelDesigner(
        workload=workload,
        fleet=fleet,
        object_store=recipe.object_store_path is not None,
        sync=request.given_sync(recipe),
        tokens_per_epoch=pretraining.epoch_tokens(recipe, sample),
        vocab_size=len(run_tokenizer(recipe.data)) if has_tokenizer else given.get("vocab_size"),
        given=given,
        budget=request.budget,
        has_given_layout=request.sets_layout,
    )


def _add_design(fields: dict[str, Any], chosen: PlannedDesign, request: Request, recipe: Recipe) -> None:
    """Write the architecture into a recipe's `fields`, with the quantization and the overlap that its plan assumes."""
    config = dict(chosen.design.config)
    if request.sets("data.sequence_length"):
        config["max_position_embeddings"] = recipe.data.sequence_length
    fields["model"]["config"] = config
    if request.sets_layout:
        return
    row = chosen.row
    if row.candidate.sends_tokens and row.job.dispatch_quantization != "none":
        fields.setdefault("experts", {})["dispatch_quantization"] = row.job.dispatch_quantization
    if row.candidate.overlaps_passes:
        fields.setdefault("experts", {})["overlap_forward_backward"] = True
    if row.candidate.overlap_grad_reduce and not request.sets("sync"):
        fields.setdefault("sync", {})["overlap_grad_reduce"] = True


def _within_budget(proposal: Proposal, request: Request, budget: Budget) -> Proposal:
    """Set the steps that the final plan affords. A number of epochs would depend on the estimated size of the text."""
    row = proposal.row
    sample = proposal.sample
    assert row is not None
    assert sample is not None
    available = scaling.MAX_EPOCHS * (pretraining.epoch_tokens(proposal.recipe, sample) or math.inf)
    fields = written_fields(proposal.recipe)
    fields["train"].pop("epochs", None)
    fields["train"].pop("steps", None)
    fields["train"].pop("eval_every", None)
    fields["model"].pop("compile", None)
    shape = row.job.model

    def affordable_steps(row: PlanRow) -> int:
        return int(min(budget.tokens(row), available) / row.tokens_per_step)

    def with_steps(steps: int) -> Proposal:
        sized = fields | {"train": {"steps": steps, **fields["train"]}}
        return complete(request.build(sized), request, sample, shape)

    # The length of a run decides whether it is compiled, and so its speed.
    if steps := affordable_steps(row):
        steps = affordable_steps(with_steps(steps).row or row)
    while steps:
        final = with_steps(steps)
        assert final.row is not None
        # The uploads of the best and the last step cost the same in a shorter run, which raises its price per step.
        affordable = affordable_steps(final.row)
        if steps <= affordable:
            return replace(proposal, recipe=final.recipe, row=final.row)
        steps = affordable
    raise ConfigError(
        "--budget: does not suffice for one training step; raise it, or choose a smaller --size"
    )


def _describe(design: Design) -> str:
    if gain_share(design) >= 1:
        return design.describe()
    return f"{design.describe()}; this may give up part of what experts gain over a dense model"


def _length_warnings(proposal: Proposal) -> Iterator[str]:
    row = proposal.row
    if row is None or proposal.sample is None or not (steps := count_steps(proposal.recipe, row)):
        return
    tokens = steps * row.tokens_per_step
    per_epoch = pretraining.epoch_tokens(proposal.recipe, proposal.sample)
    if len(proposal.sample.corpora) > 1:
        for name, passes in corpus_passes(proposal.recipe, proposal.sample, steps).items():
            if round(passes) > scaling.MAX_EPOCHS:
                yield (
                    f"the run reads {name} {passes:,.0f} times, but more than {scaling.MAX_EPOCHS} passes gain little; "
                    "lower its weight, add text, or shorten the run"
                )
    elif per_epoch and round(tokens / per_epoch) > scaling.MAX_EPOCHS:
        yield (
            f"the run reads its {format_count(per_epoch)} tokens {tokens / per_epoch:,.0f} times, but more than "
            f"{scaling.MAX_EPOCHS} passes gain little; add text, or shorten the run"
        )
    if tokens < scaling.MIN_TOKENS_SHARE * scaling.optimal_tokens(row.job.model):
        active = count(row.job.model).active_without_embedding
        yield (
            f"the run has {format_count(tokens)} tokens, or {tokens / active:.2g} per active parameter outside the "
            f"embedding; with fewer than {scaling.TOKENS_PER_PARAMETER}, a smaller model reaches a lower loss for "
            "the same compute"
        )


def _sync_warnings(proposal: Proposal) -> Iterator[str]:
    row = proposal.row
    if row is None or len(row.clusters) == 1 or not row.candidate.has_local_steps:
        return
    if count(row.job.model).active_without_embedding < SMALLEST:
        yield (
            f"below {format_count(SMALLEST)} active parameters, local steps can cost more loss than the experts gain; "
            "compare the run with one on a single cluster"
        )
