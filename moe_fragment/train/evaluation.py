"""Evaluates the model on held-out data, which is divided among the fleet's ranks.

A forward pass can involve collective communication. All ranks therefore run the same number of forward passes, even if
some have fewer sequences to evaluate.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
import xxhash

from moe_fragment import Backend, Callback
from moe_fragment.backends.objective import MicroBatch, Objective
from moe_fragment.backends.totals import LossTotals
from moe_fragment.data.batch import Batch, Layout
from moe_fragment.data.mixture import ClusterData, HeldOut
from moe_fragment.fabric import FAILED, OK, Fabric, FleetError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.losses import recipe_objective
from moe_fragment.train.memory_recovery import running_model

_MAX_BATCH = 8
_SMALL_LOGITS = 1 << 23
"""On CPUs, an evaluation batch may exceed a training micro-batch up to this many logits (32 MB in fp32)."""
_PROBE_TOKENS = 64
_CROSS_ENTROPY = Objective()


class HeldOutEvaluator(Callback):
    """Computes the loss on the held-out sequences of a recipe's datasets (`data.domains`)."""

    def __init__(self, recipe: Recipe, data: ClusterData) -> None:
        self._recipe = recipe
        self._data = data

    @running_model()
    def evaluate(self) -> None:
        data = self._data
        if self._recipe.data.has_corpora:
            totals, metrics = self._evaluate_corpora()
        else:
            totals = self._evaluate(None, checks_arithmetic=True)
            metrics = totals.mean_metrics
        self.fleet.log_evaluation(
            totals.mean_loss, int(totals.tokens), metrics, dataset=_fingerprint(data.held_out())
        )

    def _evaluate_corpora(self) -> tuple[LossTotals, dict[str, float]]:
        """Return the totals over all corpora, and the loss and the bits per byte of each."""
        totals = LossTotals()
        metrics = {}
        names = self._data.domains
        for name in names:
            own = self._evaluate(name, checks_arithmetic=name == names[0])
            totals.add(own)
            corpus = self._data.records[name].corpus
            assert corpus is not None
            prefix = f"{name}/" if len(names) > 1 else ""
            if own.terms and prefix:
                metrics[f"{prefix}loss"] = own.mean_loss
            if own.terms and corpus.held_out_bytes_per_token:
                metrics[f"{prefix}bits_per_byte"] = (
                    own.mean_loss / math.log(2) / corpus.held_out_bytes_per_token
                )
        return totals, metrics

    def _evaluate(self, domain: str | None, *, checks_arithmetic: bool) -> LossTotals:
        fleet = self.fleet
        recipe = self._recipe
        data = self._data
        rank = self.fleet.rank
        shares = None
        if not recipe.mode.splits_batch:  # micro-batches of the training size are known to fit in memory
            count = len(data.evaluation(domain))
            shares = rank.micro_batch_ranges(
                count,
                math.ceil(count * recipe.train.gradient_accumulation_steps / recipe.train.global_batch_size),
            )
        return evaluate(
            fleet.backend,
            fleet.fabric,
            data.held_out(domain),
            objective=recipe_objective(recipe),
            batch_size=evaluation_batch_size(recipe, rank.replicas, len(data.tokenizer)),
            layout=data.layout,
            step=fleet.progress.step,
            replicas=rank.replicas,
            replica=rank.replica,
            filler=data.tokenizer.eos_token_id,
            retries=recipe.fabric.max_retries,
            wait_for_peers=fleet.wait_for_peers,
            shares=shares,
            recompute=fleet.check_arithmetic if recipe.mode.replicates_trunk and checks_arithmetic else None,
        )


def _fingerprint(groups: Sequence[HeldOut]) -> str:
    """Return a hash of each group of held-out sequences that this cluster can read."""
    readable = [group.sequences for group in groups if len(group.sequences)]
    return " ".join(xxhash.xxh3_64_hexdigest(sequences.numpy().tobytes()) for sequences in readable)


def evaluation_batch_size(recipe: Recipe, replicas: Sequence[int], vocabulary: int) -> int:
    """Return the number of sequences per forward pass during evaluation.

    The starting point is the smallest training micro-batch size of any cluster, which is known to fit in device
    memory. On CPUs, the size is increased as long as the logits tensor has at most `_SMALL_LOGITS` elements. The result
    is capped at `_MAX_BATCH`.
    """
    trained = min(
        math.ceil(batch / (recipe.train.gradient_accumulation_steps * max(1, count)))
        # In a cross-cluster pipeline, which sizes its own batches, the count of another cluster can be 0.
        for batch, count in zip(recipe.batches(recipe.fleet()), replicas, strict=True)
    )
    if recipe.fleet().has_accelerators:
        return min(_MAX_BATCH, max(1, trained))
    logits = recipe.data.sequences_per_sample * recipe.data.sequence_length * vocabulary
    return min(_MAX_BATCH, max(1, trained, _SMALL_LOGITS // logits))


def evaluate(
    engine: Backend,
    fabric: Fabric,
    sequences: torch.Tensor | Sequence[HeldOut],
    *,
    step: int,
    replicas: Sequence[int],
    replica: int,
    filler: int,
    retries: int,
    wait_for_peers: Callable[[], None] = lambda: None,
    shares: Sequence[tuple[int, int]] | None = None,
    recompute: Callable[[Batch], None] | None = None,
    batch_size: int = _MAX_BATCH,
    layout: Layout = "padded",
    objective: Objective = _CROSS_ENTROPY,
) -> LossTotals:
    """Return the fleet's sums of a loss and its metrics on held-out data.

    Every rank of the fleet must call this function.

    Args:
        sequences: int64 tokens [n, sequence length + 1] held by all clusters, or the result of `ClusterData.held_out`.
        step: the number of completed steps.
        replicas: data-parallel size of each cluster.
        replica: data-parallel index of this rank in its cluster.
        filler: the id of the padding token.
        layout: whether a batch pads its sequences or concatenates them; see `Batch.of`.
        retries: how many times to retry the evaluation if communication between clusters fails.
        wait_for_peers: waits for clusters that may be at other steps. Called at the start and before each retry.
        shares: the (start, end) sequence indices of each of this rank's batches. Only for a cross-cluster pipeline,
            where every cluster runs all sequences.
        recompute: a callback that checks whether the ranks compute consistent results. Every rank calls it with the
            same sequence. It may send tokens to other clusters' experts.
        batch_size: sequences per forward, the same on all ranks.

    Raises:
        FleetError: the evaluation and all its retries failed.
    """
    groups = [HeldOut(fabric.all_clusters, sequences)] if isinstance(sequences, torch.Tensor) else sequences
    common = [group.sequences for group in groups if group.clusters == fabric.all_clusters]
    for _ in range(retries + 1):
        wait_for_peers()
        sizes = [len(group.sequences) for group in groups]
        if len(common) < len(groups):  # the number of forwards depends on data that only other clusters have
            with fabric.commit_scope(step) as scope:
                vote = scope.vote(OK, sizes)
            if vote.outcome == FAILED:
                continue
            sizes = [int(max(column)) for column in zip(*vote.ballots.values(), strict=True)]
        with fabric.commit_scope(step) as scope:
            engine.fragmented.set_present_clusters(scope.present)
            if shares is None:
                local, max_count = _assign(groups, sizes, fabric, replicas, replica)
                parts = [
                    local[first : first + batch_size] for first in range(0, max(1, max_count), batch_size)
                ]
            else:
                parts = [common[0][first:end] for first, end in shares]
            batches = [MicroBatch(Batch.of(part, filler, layout)) for part in parts]
            sums = objective.evaluate(engine, batches)
            if recompute is not None:
                synthetic = torch.arange(min(_PROBE_TOKENS, groups[0].sequences.shape[-1])) % max(2, filler)
                recompute(Batch.of(common[0][:1] if common else synthetic[None], filler, layout))
            totals = sums.over_fleet(fabric, scope)
        if totals is not None:
            return totals
    raise FleetError(
        f"the evaluation after step {step} failed {retries + 1} times in a row: {fabric.failure_reason()}"
    )


def _assign(
    groups: Sequence[HeldOut], sizes: Sequence[int], fabric: Fabric, replicas: Sequence[int], replica: int
) -> tuple[torch.Tensor, int]:
    """Divide the held-out sequences among the ranks of the fleet.

    Returns this rank's sequences and an upper bound on the number of sequences per rank.

    Each entry of `groups` holds sequences and lists the clusters that can read them. The sequences are assigned
    round-robin to those clusters' ranks. Every rank thus evaluates a part of each dataset that it can read. Clusters
    may have different trunk weights, so an uneven mix of datasets would bias the loss.
    """
    local = [groups[0].sequences[:0]]
    counts = [0] * len(replicas)
    for group, size in zip(groups, sizes, strict=True):
        readers = [cluster for cluster in fabric.contributing if cluster in group.clusters]
        ranks = sum(replicas[cluster] for cluster in readers)
        for cluster in readers:
            counts[cluster] += math.ceil(size / ranks)
        if fabric.cluster in readers:
            rank = sum(replicas[cluster] for cluster in readers if cluster < fabric.cluster) + replica
            local.append(group.sequences[rank:size:ranks])
    return torch.cat(local), max(counts)
