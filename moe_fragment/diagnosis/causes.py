"""The causes that a diagnosis knows, and a suspect: one of them for which a run has evidence."""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.diagnosis.anomalies import Anomaly, Kind

_NUMBERS: tuple[Kind, ...] = ("loss", "norm", "drift", "not_finite", "starving")


@dataclass(frozen=True)
class Cause:
    """What it is called, which kinds of anomalies it can bring about, and what helps."""

    title: str
    explains: tuple[Kind, ...]
    advice: str


CAUSES = {
    "flipped_bit": Cause(
        "Weights changed in memory",
        _NUMBERS,
        "Go on from a checkpoint before that step, and have the memory of that device tested.",
    ),
    "wrong_rate": Cause(
        "A wrong learning rate on one cluster",
        (*_NUMBERS, "little"),
        "Look for what else sets the rate on that cluster, and go on from a checkpoint before it.",
    ),
    "lost_cluster": Cause(
        "A cluster was away",
        ("loss", "norm", "drift", "starving", "little", "slow"),
        "Its launcher.log says why it ended. Copies of its experts on other clusters keep the loss down meanwhile.",
    ),
    "bad_data": Cause(
        "Data unlike the rest",
        ("loss", "norm", "drift", "not_finite"),
        "Look at what that cluster read in those steps; a replay elsewhere shows whether the loss goes with the data.",
    ),
    "wrong_arithmetic": Cause(
        "A host computes other numbers",
        _NUMBERS,
        "Take that device out of the topology, and go on from a checkpoint before the last evaluation that agreed.",
    ),
    "raised_rate": Cause(
        "The learning rate jumped",
        _NUMBERS,
        "Go on from a checkpoint before it with a lower train.learning_rate.",
    ),
    "stale_merge": Cause(
        "A stale merge",
        ("loss", "norm", "drift", "little"),
        "Look at that cluster's link and pace; sync.by_pace or a higher sync.quorum keep pushes fresh.",
    ),
    "coarse_codec": Cause(
        "The codec is too coarse",
        ("loss", "norm", "drift", "starving"),
        "Give sync.codec more bits, or set sync.error_feedback; a replay without compression shows what it costs.",
    ),
    "harmful_merge": Cause(
        "Merges do harm",
        ("loss", "norm", "drift", "starving"),
        "Lower sync.outer.learning_rate or its momentum (sync.outer.fit does), or merge more often (sync.every).",
    ),
    "overflow": Cause(
        "Numbers overflowed",
        ("not_finite", "loss", "norm"),
        "Replay the step: if it overflows again, lower train.learning_rate; if it does not, suspect the hardware.",
    ),
    "starved_expert": Cause(
        "The router starves an expert",
        ("starving",),
        "Raise the balance loss (router_aux_loss_coef), or let a selection bias follow the load (router_bias).",
    ),
    "failing_link": Cause(
        "Exchanges failed",
        ("slow", "drift"),
        "Test the link with `moe-fragment doctor`; if it is only slow at times, raise fabric.exchange_timeout.",
    ),
    "slow_disk": Cause(
        "A slow disk",
        ("slow",),
        "Put data.cache_dir and out on a local disk of that cluster, or save less often.",
    ),
    "slow_link": Cause(
        "A throttled link",
        ("slow",),
        "Measure it with `moe-fragment profile`; a codec or rarer syncs need less of it.",
    ),
    "slow_host": Cause(
        "A cluster computes slowly",
        ("slow", "little"),
        "Look for throttled devices or other jobs there; train.shares: auto gives it less to do meanwhile.",
    ),
    "unknown": Cause(
        "No cause is in evidence",
        (),
        "Replay the first step: what comes again is in the model, its data or its learning rate, not the hardware.",
    ),
}
"""By name. Of two that could explain the same the earlier one does: its evidence is more direct."""


@dataclass(frozen=True, kw_only=True)
class Suspect:
    """A cause for which there is evidence.

    Attributes:
        cause: one of `CAUSES`.
        first_step, last_step: when it was at work.
        place: where, in words; empty for the whole fleet.
        clusters: the same by name.
        evidence: sentences.
        by_itself: whether it is worth telling even if nothing came of it.
        anomalies: what is known to be its doing.
        lost_s: time that it took.
    """

    cause: str
    first_step: int
    last_step: int
    place: str = ""
    clusters: tuple[str, ...] = ()
    evidence: tuple[str, ...]
    by_itself: bool = True
    anomalies: tuple[Anomaly, ...] = ()
    lost_s: float = 0.0
