"""Advice on fixing a problem that was diagnosed in a training run.

The advice suggests only settings that are valid for the run and not yet in use. If the affected steps can be
reproduced, it may also suggest rerunning them with `diagnose --replay`.
"""

from __future__ import annotations

from collections.abc import Iterator

from moe_fragment.diagnosis.causes import CAUSES, Suspect
from moe_fragment.diagnosis.evidence import Evidence
from moe_fragment.diagnosis.replay_comparison import ReplayMode
from moe_fragment.diagnosis.replay_support import replay_refusal
from moe_fragment.settings.fleet import FleetConfig

_REPLAYS: dict[str, tuple[ReplayMode, str]] = {
    "bad_data": ("elsewhere", "to rule out the host"),
    "coarse_codec": ("uncompressed", "to compare"),
    "overflow": ("exact", "to rule out the hardware, whose faults rarely recur"),
    "unknown": ("exact", "to rule out the hardware, whose faults rarely recur"),
}
_SETTINGS = {
    "stale_merge": ("sync.scale_interval_by_speed=true", "shorten the sync interval of slow clusters"),
    "coarse_codec": ("sync.error_feedback=0.95", "carry the error over to later updates"),
    "harmful_merge": (
        "sync.outer.auto_scale=true",
        "lower the outer learning rate and momentum in a short run",
    ),
    "slow_host": ("train.shares=auto", "give the cluster smaller batches"),
}
"""For each cause, an override that may help, and its purpose."""


def advise(evidence: Evidence, suspect: Suspect) -> str:
    """Return the general remedy for the suspected cause, followed by the options that apply to this run."""
    config = evidence.config()
    return " ".join([CAUSES[suspect.cause].advice, *(_options(evidence, config, suspect) if config else ())])


def _options(evidence: Evidence, config: FleetConfig, suspect: Suspect) -> Iterator[str]:
    cause, sync = suspect.cause, config.sync
    if cause == "lost_cluster":
        yield from _outage_options(config, suspect)
    elif cause == "harmful_merge" and sync.outer.momentum:
        yield "A lower sync.outer.learning_rate or sync.outer.momentum also helps."
    elif cause == "slow_link" and config.mode.replicates_trunk:
        yield "A sync.codec with fewer bits or a longer sync interval reduces the trunk's traffic."
    if cause in _SETTINGS and not (cause == "coarse_codec" and sync.error_feedback):
        override, purpose = _SETTINGS[cause]
        changed = evidence.config(override)
        if changed is not None and (changed.sync, changed.train) != (sync, config.train):
            yield f"Set {override} to {purpose}."
    if cause in _REPLAYS and {anomaly.kind for anomaly in suspect.anomalies} != {"slow"}:
        how, purpose = _REPLAYS[cause]
        if not replay_refusal(config, evidence.log, suspect.first_step, how):
            yield f"Use --replay {suspect.first_step} --how {how} {purpose}."


def _outage_options(config: FleetConfig, suspect: Suspect) -> Iterator[str]:
    experts, topology = config.experts, config.fleet()
    if suspect.response == "masked":
        yield f"If the loss has not recovered, resume from a checkpoint before step {suspect.first_step}."
        if config.mode.masks_remote_experts:
            yield "Set experts.exchange=replicas to keep all experts available."
    if config.mode.on_cluster_loss == "roll_back":
        if suspect.first_step < suspect.last_step and suspect.response == "waited":
            yield "More frequent checkpoints shorten the rollback."
    elif suspect.response in ("masked", "waited") and experts.on_cluster_loss != "replicas":
        yield "Set experts.on_cluster_loss=replicas to serve lost experts from frozen replicas."
    elif suspect.response == "waited" and not config.backup_rates(topology.names[0]):
        yield "This run has no expert backups to load replicas from; set fabric.backup_bandwidth_fraction."
