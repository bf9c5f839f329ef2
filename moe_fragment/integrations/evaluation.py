"""Keeps clusters of different sizes in step while a Trainer evaluates with a shared reference model.

A cluster with more ranks has fewer batches. If it then only served the other clusters, its experts would keep their
adapters during the reference passes of those clusters. It repeats its last batch instead, and discards the results.
"""

from __future__ import annotations

from typing import Any

from transformers.trainer_utils import has_length

from moe_fragment.integrations.checks import generates
from moe_fragment.integrations.reference import SharedReference
from moe_fragment.runtime.between_steps import ModelUnavailableError
from moe_fragment.runtime.model_saving.agreement import Agreement, SaveInterruptedError
from moe_fragment.schema import ConfigError


def _has_remote_reference(trainer: Any) -> bool:
    is_shared = isinstance(getattr(trainer, "ref_model", None), SharedReference)
    return is_shared and not trainer.model.fragmented.placement.is_fully_replicated


def check_evaluation(trainer: Any, data: Any) -> None:
    """Raise `ConfigError` if the clusters cannot run their reference passes on a dataset or loader together."""
    if _has_remote_reference(trainer) and (generates(trainer) or not has_length(data)):
        raise ConfigError(
            "with pinned experts and a reference model, all clusters must evaluate with the same number of forward "
            "passes, which is unknown for generation and for an IterableDataset; set placement.policy: replicated, "
            "or evaluate the saved model"
        )


def count_padding_batches(trainer: Any, loader: Any) -> int:
    """Return how many batches this cluster must repeat. Call it on all ranks, inside `FleetManager.inference`."""
    if not _has_remote_reference(trainer) or trainer.model.fragmented.routes_locally:
        return 0
    fleet = trainer.fleet
    attempts = fleet.config.fabric.max_retries + 1
    try:
        counts = Agreement(fleet.fabric, fleet.progress.step, attempts=attempts, alone=False).gather(
            len(loader)
        )
    except SaveInterruptedError as error:
        raise ModelUnavailableError(
            f"the clusters could not start the evaluation together: {error}"
        ) from None
    if 0 in counts.values():
        raise ConfigError(
            "a cluster has no evaluation batch; add rows to eval_dataset, or unset dataloader_drop_last"
        )
    return int(max(counts.values()) - len(loader))
