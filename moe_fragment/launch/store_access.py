"""Checks a cluster's access to the fleet's buckets before `join` starts its ranks.

A denial is invalid input if the cluster has never had access. Otherwise it may be temporary, and exit code 2 would end
a platform's job for good, so the cluster waits as long as a running one does.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections import Counter
from collections.abc import Callable

from moe_fragment.coordination import FleetError, check_store
from moe_fragment.launch.cluster_supervisor import RankInputError
from moe_fragment.remote_storage.bucket import Bucket, OutageError, RemoteStorageError
from moe_fragment.remote_storage.record import SyncRecord
from moe_fragment.run_directory import saved_steps
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.units import format_duration

_POLL_S = 5.0
_DENIAL = re.compile("access is denied|a run needs permission")
_MAX_DENIALS = 3
"""How often a cluster starts again after a denial that only its ranks meet, without saving a checkpoint in between."""


class StoreAccess:
    """The access of `cluster` to `fabric.object_store` and `train.remote_storage`, which are both optional."""

    def __init__(self, config: FleetConfig, cluster: str) -> None:
        self._config = config
        self._cluster = cluster
        self._directory = config.run_directory / cluster
        self._has_succeeded = False
        self._denials: Counter[int] = Counter()
        """How often remote storage has denied the ranks access, by the step of the newest checkpoint at the time."""

    def wait(self, report: Callable[[str], object]) -> None:
        """Wait out an outage for up to `fabric.join_timeout`, and a denial for up to `fabric.quorum_timeout`.

        Raises:
            ConfigError: the store denies access.
            FleetError: the store is unavailable.
        """
        fabric = self._config.fabric
        deadline_s = None
        while True:
            try:
                self._check(report)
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

    def should_retry(self, failure: ConfigError, report: Callable[[str], object]) -> bool:
        """Return whether the ranks may have taken a temporary denial for invalid input. If so, call `wait` next.

        The denial may have ended since the ranks met it, so their message counts as well as a new check.
        """
        if self._is_denied():
            return True
        message = failure.recorded if isinstance(failure, RankInputError) else str(failure)
        if not _DENIAL.search(message) or not self._has_uploaded():
            return False
        step = max(saved_steps(self._directory), default=0)
        self._denials[step] += 1
        if self._denials[step] > _MAX_DENIALS:
            return False
        report(f"cluster {self._cluster} starts again, because remote storage denied access")
        return True

    def _check(self, report: Callable[[str], object]) -> None:
        """Check the object store, and remote storage once it has denied the ranks access.

        Until then, remote storage is left to the ranks, whose hosts may have other credentials than this one.
        """
        config = self._config
        if config.object_store_path is not None:
            check_store(config.object_store_path, config.fabric.join_timeout_s, report)
        if config.remote_storage_path is not None and self._denials:
            with contextlib.suppress(OutageError):  # the ranks may be able to start without it
                Bucket(config.remote_storage_path, patience_s=0.0).check_access(self._cluster)

    def _is_denied(self) -> bool:
        """Return whether the object store denies access at this moment."""
        if self._config.object_store_path is None:
            return False
        try:
            check_store(self._config.object_store_path, _POLL_S, lambda _: None)
        except (ConfigError, FleetError) as error:
            return isinstance(error, ConfigError)
        return False

    def _has_uploaded(self) -> bool:
        """Return whether this or an earlier machine of the cluster has written to the run's remote storage."""
        address = self._config.remote_storage_path
        if address is None:
            return False
        record = SyncRecord.read(self._directory, address)
        if record is not None and record.attempt > 0:
            return True
        with contextlib.suppress(OutageError, RemoteStorageError):
            return bool(Bucket(address, patience_s=0.0).attempts(self._cluster))
        return False
