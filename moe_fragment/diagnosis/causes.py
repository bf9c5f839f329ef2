"""The catalogue of root causes that a diagnosis can report, with a remedy for each."""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.diagnosis.anomalies import Anomaly, Kind

_NUMERICAL: tuple[Kind, ...] = ("loss", "norm", "drift", "not_finite", "starving")


@dataclass(frozen=True)
class Cause:
    """A root cause: its display title, the anomaly kinds it can explain, and the recommended remedy."""

    title: str
    explains: tuple[Kind, ...]
    advice: str


CAUSES = {
    "flipped_bit": Cause(
        "Weight corruption in memory",
        _NUMERICAL,
        "Resume from a checkpoint before that step, and run a memory test on that device.",
    ),
    "wrong_rate": Cause(
        "Wrong learning rate on one cluster",
        (*_NUMERICAL, "little"),
        "Find what overrides the learning rate on that cluster, and resume from an earlier checkpoint.",
    ),
    "lost_cluster": Cause(
        "Cluster outage",
        ("loss", "norm", "drift", "starving", "little", "slow"),
        "Check the cluster's launcher.log. Replicating its experts on other clusters limits the loss increase.",
    ),
    "bad_data": Cause(
        "Out-of-distribution data",
        ("loss", "norm", "drift", "not_finite"),
        "Inspect the cluster's batches in those steps. Use --replay with --how elsewhere to rule out the host.",
    ),
    "wrong_arithmetic": Cause(
        "Faulty arithmetic on a host",
        _NUMERICAL,
        "Remove that device from the topology, and resume from before the last evaluation at which it agreed.",
    ),
    "raised_rate": Cause(
        "Learning rate jump",
        _NUMERICAL,
        "Resume from a checkpoint before the jump with a lower learning rate.",
    ),
    "stale_merge": Cause(
        "Stale asynchronous update",
        ("loss", "norm", "drift", "little"),
        "Check the cluster's link and speed. Set sync.scale_interval_by_speed or raise sync.quorum.",
    ),
    "coarse_codec": Cause(
        "Excessive compression error",
        ("loss", "norm", "drift", "starving"),
        "Give sync.codec more bits or set sync.error_feedback. Use --replay with --how uncompressed to compare.",
    ),
    "harmful_merge": Cause(
        "Unstable outer steps",
        ("loss", "norm", "drift", "starving"),
        "Lower sync.outer.learning_rate or the outer momentum, set sync.outer.auto_scale, or lower sync.every.",
    ),
    "overflow": Cause(
        "Numerical overflow",
        ("not_finite", "loss", "norm"),
        "Replay the step. If it overflows again, lower the learning rate; otherwise suspect the hardware.",
    ),
    "starved_expert": Cause(
        "Expert starvation",
        ("starving",),
        "Raise the load-balancing loss (router_aux_loss_coef), or enable bias-based balancing (router_bias).",
    ),
    "failing_link": Cause(
        "Cross-cluster communication failure",
        ("slow", "drift"),
        "Test the link with `moe-fragment doctor`. If it is only intermittently slow, raise "
        "fabric.exchange_timeout.",
    ),
    "slow_disk": Cause(
        "Slow disk",
        ("slow",),
        "Put the data (data.cache_dir) and the run directory (out) on a local disk, or checkpoint less often.",
    ),
    "slow_link": Cause(
        "Slow link",
        ("slow",),
        "Measure the link with `moe-fragment profile`. A codec or a longer sync interval reduces traffic.",
    ),
    "slow_host": Cause(
        "Straggler cluster",
        ("slow", "little"),
        "Look for throttled devices or competing jobs. Set train.shares: auto to give the cluster smaller "
        "batches.",
    ),
    "unknown": Cause(
        "Unknown cause",
        (),
        "Replay the first step. An anomaly that recurs is due to the model, data or learning rate, not the "
        "hardware.",
    ),
}
"""Causes by name, most direct evidence first. If two causes could explain an anomaly, the earlier one wins."""


@dataclass(frozen=True)
class Suspect:
    """A candidate cause for which the run log has evidence over an inclusive range of steps.

    Attributes:
        cause: a key of `CAUSES`.
        place: the affected cluster, rank or link as display text; empty for the whole fleet.
        standalone: whether to report the cause even if it explains no anomaly.
        anomalies: the anomalies attributed to the cause.
        lost_s: training time lost, in seconds.
    """

    cause: str
    first_step: int
    last_step: int
    evidence: tuple[str, ...]
    place: str = ""
    clusters: tuple[str, ...] = ()
    standalone: bool = True
    anomalies: tuple[Anomaly, ...] = ()
    lost_s: float = 0.0
