"""Formats a proposed recipe as files, with a one-line reason beside each value."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import yaml

from moe_fragment.planning.cost_model.outer_state import quantizes_gradients
from moe_fragment.schema import dump_yaml
from moe_fragment.settings.data import CORPUS
from moe_fragment.shipped import RECIPE_FILE
from moe_fragment.starter.objective import default_learning_rate
from moe_fragment.starter.own_model import OwnModel
from moe_fragment.starter.proposal import Proposal, count_steps
from moe_fragment.starter.request import Request
from moe_fragment.starter.workload import truncated_fraction
from moe_fragment.train.preflight.planned_recipe import written_fields

_HEADING = (
    "# Written by `moe-fragment init`. After a change, check it with `moe-fragment launch --dry-run`.\n"
)
_CHECKPOINTING = "model.activation_checkpointing"
_ORDER = (
    "name",
    "topology",
    "deepspeed",
    "model",
    "data",
    "placement",
    "experts",
    "sync",
    "cross_cluster_pipeline",
)
_REASONS = {
    "name": "results go to runs/NAME; the same name resumes the run",
    "topology": "the clusters and their links",
    "model.pretrained": "the base model, which each cluster loads itself",
    "model.adapter": "training continues this adapter, with its targets and ranks",
    "data.tokenizer": "the adapter has no tokenizer of its own",
    "model.lora.r": "adapts attention and experts; a higher rank learns more and sends more",
    f"{_CHECKPOINTING}=True": "saves memory for one more forward pass",
    f"{_CHECKPOINTING}=selective": "saves memory by recomputing only norms and activations",
    _CHECKPOINTING: "the share of the layers that is recomputed to save memory",
    "model.compile": "a run this long is predicted to repay the compilation",
    "model.expert_quantization=native": "frozen experts stay as published, which saves memory",
    "model.expert_quantization": "rounds the frozen experts (QLoRA); a larger format is slower or does not fit",
    "model.attention": "this model does not support PyTorch's fused attention",
    "data.domains.train.source": "the format of the rows is detected",
    "data.sequence_length": "tokens; longer examples are truncated",
    "data.eval_sequences": "more would make evaluations take over 5% of the run",
    "data.packing": "several examples per sequence, which do not attend to each other",
    "placement.policy=replicated": "every cluster has room for all experts",
    "placement.policy=even": "each expert is trained on one cluster, so its gradients stay there",
    "placement.policy=manual": "the experts are divided by the clusters' speed or memory",
    "placement.table": "an expert on only one cluster needs no sync",
    "experts.exchange=local": "no tokens cross a link; only right with replicated experts",
    "experts.exchange=tokens": "exact: tokens are sent to their experts' clusters",
    "experts.exchange=weights": "exact: fetching remote experts is faster than sending tokens",
    "experts.exchange=replicas": "not exact: frozen copies of remote experts replace token traffic",
    "experts.dispatch_quantization": "not exact: rounding the tokens halves their traffic",
    "experts.interleave": "parts of a micro-batch; one computes while another is sent",
    "experts.overlap_forward_backward": "the next micro-batch computes while this one's gradients are sent",
    "experts.expert_parallel": "each GPU holds only a part of its cluster's experts",
    "sync.strategy=allreduce": "averages gradients in every step, so the clusters never drift apart",
    "sync.strategy=overlapped_local_sgd": "not exact: updates are averaged while the next steps run",
    "sync.strategy": "not exact: local steps, because a sync in every step would be too slow",
    "sync.every": "steps between syncs; more wait less, but raise the loss",
    "sync.fragments": "parts of the model, which are synced in turn",
    "sync.overlap": "training steps that hide the transfer of a part",
    "sync.outer.auto_scale": "lowers the outer momentum if the run or the sync interval is short",
    "sync.codec=sign": "one bit per value",
    "sync.error_feedback": "what the codec loses is added to the next update",
    "sync.codec=bf16": "16 bits per value",
    "sync.codec=int8": "eight bits per value",
    "sync.codec=int4": "four bits per value",
    "sync.codec": "compresses the updates",
    "sync.overlap_grad_reduce": "sends gradients in the pauses of the last backward pass",
    "sync.requantize": "compresses the mean too, so that more clusters add little traffic",
    "cross_cluster_pipeline.layers": "exact: each cluster holds only some layers",
    "cross_cluster_pipeline.activation_quantization": "activations cross the link unchanged",
    "cross_cluster_pipeline.warmup_micro_batches": "further micro-batches in flight hide the latency",
    "fabric.object_store": "clusters communicate through the bucket, so no port is opened",
    "fabric.min_clusters_to_start": "a late cluster joins the running fleet",
    "fabric.start_timeout": "how long the first clusters wait for the others",
    **{
        f"fabric.{name}_timeout": "the default is too short for the predicted waits"
        for name in ("exchange", "quorum", "join", "load")
    },
    "train.epochs=1": "one pass suffices for a large dataset",
    "train.epochs": "a small dataset needs several passes",
    "train.global_batch_size": "sequences per step: data for every rank, yet enough steps",
    "train.shares": "relative parts of the batch, so that all clusters finish a step together",
    "train.gradient_accumulation_steps=1": "one micro-batch per step; more need less memory",
    "train.gradient_accumulation_steps": "smaller micro-batches fit in memory and fill a pipeline",
    "train.warmup_steps": "the learning rate rises during the first few percent of the run",
    "train.weight_decay": "a fine-tune is too short to need it",
    "train.eval_every": "steps; the run also evaluates at its end",
    "train.sample_tokens": "length of the sample answers at each evaluation; 0 for none",
    "train.checkpoint_interval": "limits the work that a preemption costs",
    "train.remote_storage": "checkpoints outlive the machines",
}
"""The reason for a field, or for one value of it."""
_PAIR_REASONS = {
    "data.domains.train.source": "local files",
    "data.domains.train.format": "chosen and rejected answers",
    "train.global_batch_size": "pairs per step: data for every rank, yet enough steps",
    "train.shares": "pairs per cluster, so that all finish a step together",
}


def recipe_files(request: Request, proposal: Proposal, data_path: str | None = None) -> dict[str, str]:
    """Return the text of each file by name, the recipe first. `data_path` replaces the path of the request's data."""
    fields = written_fields(proposal.recipe)
    files = {"deepspeed.json": json.dumps(fields["deepspeed"]["config"], indent=2) + "\n"}
    files["topology.yaml"] = request.hardware.text
    fields["topology"] = "topology.yaml"
    fields["deepspeed"]["config"] = "deepspeed.json"
    if len(fields["deepspeed"]) == 1:
        fields["deepspeed"] = "deepspeed.json"
    if not proposal.recipe.model.activation_checkpointing and not request.sets(_CHECKPOINTING):
        fields["model"].pop("activation_checkpointing", None)  # the default
    if data_path is not None and not request.sets("data.domains"):
        fields["data"]["domains"]["train"]["files"] = data_path
    reasons = {**_REASONS, **_specific_reasons(proposal), **proposal.reasons}
    if request.own_model is not None:
        reasons = {**reasons, **_own_model_reasons(request.own_model, proposal), **proposal.reasons}
    if strategy := request.implied_strategy:
        reasons[f"sync.strategy={strategy}"] = "not exact: your sync settings need local steps"
    if request.origin is not None:
        field = "model.pretrained" if request.adapter is None else "model.adapter"
        reasons[field] = f"the export of {request.origin}; a resume needs it too"

    def find_reason(path: str, value: Any) -> str:
        reason = reasons.get(f"{path}={value}") or reasons.get(path, "")
        return "as you asked" if reason and request.sets(path) else reason

    if request.model is None and not fields["model"]:
        del fields["model"]
    ordered = {name: fields[name] for name in _ORDER if name in fields} | fields
    return {RECIPE_FILE: _HEADING + "\n".join(_lines(ordered, find_reason)) + "\n", **files}


def _own_model_reasons(model: OwnModel, proposal: Proposal) -> dict[str, str]:
    reasons = {
        "train.optimizer": "as in pre-training",
        "model.lora.trainable_token_indices": "the tokens that begin and end the turns of a chat",
    }
    recipe = proposal.recipe
    steps = None if proposal.row is None else count_steps(recipe, proposal.row)
    factor = model.rate_factor(recipe, steps)
    if factor > 1:
        reasons["train.learning_rate"] = f"follows from the peak of pre-training, {model.peak_rate:g}"
    if factor > model.rate_factor(recipe):
        reasons["train.learning_rate"] += "; raised so that a short run learns to end answers"
    return reasons


def _specific_reasons(proposal: Proposal) -> dict[str, str]:
    recipe = proposal.recipe
    zero = recipe.deepspeed_config(recipe.fleet().names[0])["zero_optimization"]["stage"]
    stages = f" and {recipe.stages} pipeline stages" if recipe.stages > 1 else ""
    reasons = {"deepspeed": f"ZeRO-{zero}{stages} inside each cluster, in bf16 if all support it"}
    held_out = f"{100 * recipe.data.eval_fraction:g}%"
    reasons["data.domains.train.files"] = f"the last {held_out} is held out, unless you add eval_files"
    if getattr(recipe.data.domains.get("train"), "eval_files", None):
        reasons["data.domains.train.files"] = "the training data"
    for name, domain in recipe.data.domains.items():
        path = f"data.domains.{name}"
        if domain.source == CORPUS:
            reasons[f"{path}.source"] = "read and tokenized during training; the format is detected"
            reasons[f"{path}.files"] = f"a validation split is held out, or else {held_out} of the documents"
            reasons[f"{path}.revision"] = "the current commit, so that the text cannot change during the run"
        elif name != "train":
            reasons[f"{path}.source"] = _REASONS["data.domains.train.source"]
    objective = recipe.objective
    method = "without" if recipe.model.lora is None else "with"
    reasons["train.objective"] = f"the data suits {objective.title}"
    reasons["train.learning_rate"] = f"usual for {objective.title} {method} LoRA; decays along a cosine"
    if recipe.train.learning_rate > (usual := default_learning_rate(recipe)):
        reasons["train.learning_rate"] = f"above the usual {usual:g}, because averaging shortens the updates"
    reasons |= {f"train.{name}": reason for name, reason in objective.fields}
    if proposal.row is not None and quantizes_gradients(proposal.row.candidate):
        reasons["sync.strategy=allreduce"] = "not exact: sums quantized gradients in every step"
    if recipe.mode.quantization != "none":
        reasons["experts.exchange=tokens"] = "tokens are sent to their experts' clusters"
    if objective.uses_pairs:
        reasons |= _PAIR_REASONS
    for tradeoff in proposal.tradeoffs:
        field, _, rank = tradeoff.overrides[0].partition("=")
        if field == "model.lora.r":
            reasons[field] = f"rank {rank} may learn more, but is slower or does not fit"
    sample = proposal.sample
    if sample is not None and not sample.is_examples:
        reasons["data.sequence_length"] = "tokens; plain text fills every sequence"
    elif sample is not None and not truncated_fraction(sample, recipe.data.sequence_length):
        reasons["data.sequence_length"] = f"tokens; the longest sampled example has {max(sample.lengths):,}"
    return reasons


def _lines(
    fields: Mapping[str, Any], find_reason: Callable[[str, Any], str], parents: tuple[str, ...] = ()
) -> Iterator[str]:
    for key, value in fields.items():
        path = (*parents, str(key))
        start = f"{'  ' * len(parents)}{_yaml_value(key)}:"
        reason = find_reason(".".join(path), value)
        if isinstance(value, dict) and value and not reason:
            yield start if parents else f"\n{start}"
            yield from _lines(value, find_reason, path)
        else:
            yield f"{start} {_yaml_value(value)} # {reason or 'as you asked'}"


def _yaml_value(value: Any) -> str:
    """Format a value on one line, so that text is never read as a number, a comment or a mapping."""
    if isinstance(value, str) and not re.fullmatch(r"[\w./ -]+", value, re.ASCII):
        return yaml.safe_dump(value, default_style='"', allow_unicode=True, width=sys.maxsize).rstrip("\n")
    return dump_yaml(value, one_line=True)
