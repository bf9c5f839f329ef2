"""The kinds of `FleetError` that callers tell apart."""

from __future__ import annotations

from moe_fragment.coordination.protocol import FleetError
from moe_fragment.schema import ConfigError


class FleetConfigError(FleetError, ConfigError):
    """A refusal that no retry can fix, because a cluster has other settings, data or credentials than its fleet.

    Like any `ConfigError`, it gives exit code 2, after which neither `join` nor a platform starts the cluster again.
    """


class FleetTimeoutError(FleetError):
    """Other clusters did not reach an all-gather or a rendezvous in time."""
