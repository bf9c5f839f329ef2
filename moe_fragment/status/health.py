"""The signs of training's health besides its loss: the experts' load, the loss per source, MFU and the step time."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from moe_fragment.observe.expert_balance import expert_balance
from moe_fragment.observe.follow import input_tokens
from moe_fragment.observe.layout import LOSS_METRIC
from moe_fragment.status.cluster import ClusterTail
from moe_fragment.status.step_time import describe_step_time


def describe_health(logs: Sequence[ClusterTail], evaluation: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys `experts`, `sources`, `mfu` and `step_time` of `fleet_status` for the present clusters."""
    balance = expert_balance({log.directory: log.step for log in logs})
    return {
        "experts": None if balance is None else asdict(balance),
        "sources": {
            key.removeprefix(LOSS_METRIC).removesuffix("/loss"): value if _is_number(value) else None
            for key, value in evaluation.items()
            if key.startswith(LOSS_METRIC) and key.endswith("/loss")
        },
        "mfu": _fleet_mfu(logs),
        "step_time": {log.directory.name: times for log in logs if (times := describe_step_time(log))},
    }


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and abs(value) < math.inf


def _fleet_mfu(logs: Sequence[ClusterTail]) -> float | None:
    """Divide the recent tokens by those that all devices could have processed at their peak rates.

    A plain mean of the logged values would overrate small clusters and short steps.
    """
    rows = [row for log in logs for row in log.rows.values() if _is_number(row.get("mfu")) and row["mfu"] > 0]
    peak_tokens = sum(input_tokens(row) / row["mfu"] for row in rows)
    return sum(map(input_tokens, rows)) / peak_tokens if peak_tokens > 0 else None
