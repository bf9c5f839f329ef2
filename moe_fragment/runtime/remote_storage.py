"""Connects a cluster's first rank to `train.remote_storage`: restores its files at the start, and uploads them."""

from __future__ import annotations

import contextlib
import logging
import sys

import torch.distributed as dist

from moe_fragment.catalog.finish import finished_starts
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.pieces import Catalog, Kind
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.coordination import SECRET, SECRET_FILE, FleetError
from moe_fragment.coordination.secret import user_secret
from moe_fragment.fault_tolerance.watchdog import Watchdog
from moe_fragment.observe.layout import REMOTE_STORAGE
from moe_fragment.remote_storage.events import report_event
from moe_fragment.remote_storage.process import UploadProcess
from moe_fragment.remote_storage.restore import restore_run_files
from moe_fragment.remote_storage.uploader import UploadJob
from moe_fragment.run_directory import RunLock, is_restart_requested, read_change_stop
from moe_fragment.runtime.context import RunContext
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig

log = logging.getLogger(__name__)


def restore_cluster(config: FleetConfig, cluster: str) -> None:
    """Check access to remote storage, and restore the run directory from it. Collective over the cluster."""
    if config.remote_storage_path is None:
        return
    errors: list[Exception | None] = [None]
    if dist.get_rank() == 0:
        try:
            restore_run_files(config.remote_storage_path, config.run_directory / cluster)
        except ConfigError as error:
            errors = [ConfigError(str(error))]
        except FleetError as error:
            errors = [FleetError(str(error))]
    dist.broadcast_object_list(errors, src=0)
    if errors[0] is not None:
        raise errors[0]


class Uploads:
    """Runs the cluster's uploader while it trains. Does nothing on other ranks, or without remote storage."""

    def __init__(self, context: RunContext, progress: Progress, watchdog: Watchdog) -> None:
        self._config = context.config
        self._topology = context.topology
        self._rank = context.rank
        self._directory = context.directory
        self._progress = progress
        self._watchdog = watchdog
        self._process: UploadProcess | None = None

    def start(self, step: int, identity: Identity, catalog: Catalog) -> None:
        """Start uploading, once the fleet has accepted that this cluster trains from `step`."""
        config = self._config
        if config.remote_storage_path is None or not self._rank.is_first:
            return
        if self._process is not None:  # a pipeline has rolled back
            self._process.kill()
        elif not user_secret():
            message = (
                f"WARNING: the checkpoints and logs in {config.remote_storage_path} are NOT ENCRYPTED. Anybody with "
                f"access can read or replace them. To protect a new run, set {SECRET} or {SECRET_FILE}"
            )
            report_event(self._directory, REMOTE_STORAGE, message, step)
        job = UploadJob(
            address=config.remote_storage_path,
            cluster=self._rank.cluster,
            directory=self._directory.absolute(),
            resumed_step=step,
            identity=identity,
            damaged={piece.path: piece.damage for piece in catalog.damaged if piece.kind is Kind.BUCKET},
            finished_starts=finished_starts(catalog),
            script=config.script_fingerprint(),
            keep=config.train.keep_checkpoints,
            independent=config.saves_independently,
            patience_s=config.fabric.join_timeout_s,
        )
        self._process = UploadProcess(job)

    def check(self) -> None:
        """Replace an uploader that has died."""
        if self._process is not None:
            self._process.restart_if_dead(self._progress.step)

    def finish(self, *, is_run_finished: bool) -> None:
        """Wait for the last upload. Call this after leaving the fleet, so that no other cluster waits too.

        Before a restart or after an error, the wait is limited to the cluster's grace period, because the next attempt
        can finish the upload. `is_run_finished` says that the run's last step is trained and saved.

        Raises:
            FleetError: the last checkpoint is not in the bucket, and no restart follows.
        """
        self.check()
        process = self._process
        self._process = None
        if process is None:
            return
        self._watchdog.exit_if_evicted(None)
        cause = sys.exception()
        directory = self._directory
        has_failed = bool(cause.code) if isinstance(cause, SystemExit) else cause is not None
        is_interim = has_failed or is_restart_requested(directory) or read_change_stop(directory) is not None
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(ConfigError):
                stack.callback(RunLock(directory).release)
            grace_s = self._topology.clusters[self._rank.cluster_index].grace_period_s
            final_step = self._progress.step if is_run_finished and not is_interim else None
            reason = process.finish(grace_s if is_interim else None, final_step)
        if reason:
            message = (
                f"the last upload to {self._config.remote_storage_path} is incomplete ({reason}). The checkpoint is "
                f"in {directory}; repeat the command to upload it"
            )
            if not is_interim:
                raise FleetError(message)
            log.warning("%s", message)
