"""Checks a cluster's access to the fleet's object store before `join` starts its ranks.

A denial is invalid input if the cluster has never had access. Otherwise it may be temporary, and exit code 2 would end
a platform's job for good, so the cluster waits as long as a running one does.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from moe_fragment.coordination import FleetError, check_store
from moe_fragment.remote_storage.bucket import Bucket, OutageError, RemoteStorageError
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.units import format_duration

_POLL_S = 5.0


class StoreAccess:
    """The access of `cluster` to `fabric.object_store`. A fleet without an object store always has access."""

    def __init__(self, config: FleetConfig, cluster: str) -> None:
        self._config = config
        self._cluster = cluster
        self._has_succeeded = False

    def wait(self, report: Callable[[str], object]) -> None:
        """Wait out an outage for up to `fabric.join_timeout`, and a denial for up to `fabric.quorum_timeout`.

        Raises:
            ConfigError: the store denies access.
            FleetError: the store is unavailable.
        """
        address = self._config.object_store_path
        if address is None:
            return
        fabric = self._config.fabric
        deadline_s = None
        while True:
            try:
                check_store(address, fabric.join_timeout_s, report)
            except ConfigError as error:
                if deadline_s is None and (self._has_succeeded or self._has_uploaded()):
                    deadline_s = time.monotonic() + fabric.quorum_timeout_s
                    report(f"waiting up to {format_duration(fabric.quorum_timeout_s)} for access: {error}")
                if deadline_s is None or time.monotonic() > deadline_s:
                    raise
                time.sleep(_POLL_S)
            else:
                self._has_succeeded = True
                return

    def is_denied(self) -> bool:
        """Return whether the store denies access at this moment."""
        if self._config.object_store_path is None:
            return False
        try:
            check_store(self._config.object_store_path, _POLL_S, lambda _: None)
        except (ConfigError, FleetError) as error:
            return isinstance(error, ConfigError)
        return False

    def _has_uploaded(self) -> bool:
        """Return whether an earlier machine of this cluster has written to the run's remote storage."""
        if self._config.remote_storage_path is not None:
            with contextlib.suppress(OutageError, RemoteStorageError):
                return bool(Bucket(self._config.remote_storage_path, patience_s=0.0).attempts(self._cluster))
        return False
