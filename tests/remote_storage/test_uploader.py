"""Uploads are complete before they are visible, survive outages and kills, and delete only what is obsolete."""

from __future__ import annotations

import itertools
import json
import math
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.checkpoint.retention import keep_only
from moe_fragment.coordination.object_store.filesystem import SharedDirectory
from moe_fragment.remote_storage import bucket as bucket_module
from moe_fragment.remote_storage.bucket import Bucket, OutageError, RemoteStorageError, log_part
from moe_fragment.remote_storage.checkpoint_download import download_files
from moe_fragment.remote_storage.index import LogPart
from moe_fragment.remote_storage.process import UploadProcess
from moe_fragment.remote_storage.record import SyncRecord, is_uploaded
from moe_fragment.remote_storage.restore import restore_run_files
from moe_fragment.remote_storage.run_files import RunFileUploader, download_file
from moe_fragment.remote_storage.uploader import SupersededError
from moe_fragment.run_directory import final_path
from tests.catalog.builders import FIRST, restarted
from tests.fleet.commands import until
from tests.patience import scale_timeout
from tests.remote_storage.disks import (
    CLUSTERS,
    WEIGHTS,
    finish,
    flip_byte,
    job_for,
    poll_until,
    safe_step,
    save,
    stored_steps,
    uploader_for,
)
from tests.s3 import BUCKET, S3, s3


class Faults:
    """Fails the changes to a directory store once `budget` of them have been made."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.budget, self.written = math.inf, list[str]()
        self._lock = threading.Lock()
        for method in ("write", "remove", "clear"):
            monkeypatch.setattr(SharedDirectory, method, self._guard(getattr(SharedDirectory, method)))

    def _guard(self, change: Any) -> Any:
        def guarded(store: SharedDirectory, name: Any, *data: bytes) -> None:
            with self._lock:
                if self.budget <= 0:
                    raise ConnectionError("the store is down")
                self.budget -= 1
                self.written += [name] * len(data)
                change(store, name, *data)

        return guarded


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> Faults:
    return Faults(monkeypatch)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3]:
    with s3(monkeypatch.setenv) as running:
        yield running


def download(address: str) -> dict[int, bytes]:
    """Return the weights of each visible checkpoint of cluster ada."""
    bucket, weights = Bucket(address), {}
    for checkpoint in bucket.read_indexes()["ada"].checkpoints:
        with tempfile.TemporaryDirectory() as home:
            sum(download_files(bucket, "ada", checkpoint, Path(home), checkpoint.files))
            weights[checkpoint.step] = Path(home, WEIGHTS).read_bytes()
    return weights


def uploads(address: str) -> list[str]:
    return Bucket(address).names("clusters/ada/checkpoints")


def test_retention_deletes_old_checkpoints(address: str, ada: Path) -> None:
    uploader, saved = uploader_for(address, ada), {}
    for step in (1, 2, 3):
        saved[step] = save(ada, step)
        poll_until(lambda: max(saved) in stored_steps(address), uploader)
    assert not is_uploaded(ada, f"{address}-other", 3)
    finish(uploader)
    assert download(address) == {2: saved[2], 3: saved[3]}
    assert len(uploads(address)) == 2
    assert is_uploaded(ada, address, 3)


def test_death_after_any_request_leaves_only_complete_checkpoints(tmp_path: Path, faults: Faults) -> None:
    """The next attempt has an empty disk, and removes what was left over."""
    for budget in itertools.count():
        address, ada = str(tmp_path / f"store-{budget}" / "run"), tmp_path / f"disk-{budget}" / "ada"
        saved = {1: save(ada, 1)}
        finish(uploader_for(address, ada))
        saved[2], faults.budget = save(ada, 2), budget
        dying = uploader_for(address, ada, 2, resumed_step=1, keep=1)
        dying.finish()
        poll_until(lambda dying=dying: dying.problem or dying.is_closed, dying)
        dying.close()
        for thread in threading.enumerate():
            if thread.name == "checkpoint upload":
                thread.join()
        faults.budget, visible = math.inf, download(address)
        assert visible in ({1: saved[1]}, {2: saved[2]})

        shutil.rmtree(ada / "checkpoints")
        finish(uploader_for(address, ada, 3, resumed_step=max(visible)))
        assert (download(address), len(uploads(address))) == (visible, 1)
        if dying.is_closed:
            break
    assert budget > 10


def test_outage_keeps_a_checkpoint_that_local_retention_deletes(
    address: str, ada: Path, faults: Faults
) -> None:
    uploader = uploader_for(address, ada)
    uploader.poll()
    faults.budget, weights = 0, save(ada, 1)
    poll_until(lambda: "is unavailable (the store is down)" in uploader.problem, uploader)
    keep_only(ada, [])
    faults.budget = math.inf
    finish(uploader)
    assert download(address) == {1: weights}


def test_next_attempt_sends_only_the_missing_parts(address: str, ada: Path, faults: Faults) -> None:
    weights, first = save(ada, 1, size_bytes=200_000), uploader_for(address, ada)
    finish(first)
    bucket = Bucket(address)
    index = bucket.read_indexes()["ada"]
    index.uploading, index.checkpoints = index.checkpoints[0], []
    bucket.write_index(index)
    (missing,) = Path(address).rglob(f"{WEIGHTS}.000100")
    missing.unlink()
    faults.written.clear()
    finish(uploader_for(address, ada, 2, resumed_step=1))
    assert [Path(name).name for name in faults.written if "/checkpoints/" in name] == [missing.name]
    assert download(address) == {1: weights}


def test_rolled_back_steps_are_set_aside(address: str, ada: Path) -> None:
    for step in (1, 2):
        save(ada, step)
        finish(uploader_for(address, ada, step, resumed_step=step - 1))
    keep_only(ada, [1])
    finish(uploader_for(address, ada, 3, resumed_step=1, identity=restarted(FIRST, 1, rollbacks=1)))
    assert stored_steps(address) == [1]
    assert safe_step(address) == 1
    assert [entry.step for entry in Bucket(address).read_indexes()["ada"].set_aside] == [2]
    assert len(uploads(address)) == 2


def test_upload_is_logged_only_once_it_is_visible(address: str, ada: Path) -> None:
    save(ada, 1)
    visible = []
    with mock.patch("moe_fragment.remote_storage.uploader.report_event") as report:
        report.side_effect = lambda *_, **__: visible.append(stored_steps(address))
        finish(uploader_for(address, ada))
    assert visible == [[1]]


def test_uploader_of_another_run_writes_nothing(address: str, ada: Path, faults: Faults) -> None:
    save(ada, 1)
    finish(uploader_for(address, ada))
    faults.budget = 0
    foreign = uploader_for(address, ada, 2, identity=replace(FIRST, run="other"))
    with pytest.raises(SupersededError, match="belongs to another run"):
        foreign.poll()
    foreign.close()


def test_earlier_attempt_cannot_harm_its_replacement(address: str, ada: Path, tmp_path: Path) -> None:
    earlier, weights = uploader_for(address, ada, keep=1), save(ada, 1)
    poll_until(lambda: stored_steps(address), earlier)
    (tmp_path / "ada").mkdir()
    finish(uploader_for(address, tmp_path / "ada", 2, resumed_step=1))
    save(ada, 2)
    with pytest.raises(SupersededError, match="another process of cluster ada has taken over"):
        finish(earlier)
    earlier.close()
    assert download(address) == {1: weights}


def test_start_during_an_outage_does_not_replace_later_work(address: str, ada: Path) -> None:
    save(ada, 9)
    finish(uploader_for(address, ada, 2))
    offline = uploader_for(address, ada, 3, seen_attempt=1, resumed_step=4)
    with pytest.raises(SupersededError, match="has step 9 of cluster ada, which this start did not see"):
        offline.poll()
    offline.close()
    assert stored_steps(address) == [9]


def test_clusters_that_finish_together_record_the_safe_step(address: str, ada: Path) -> None:
    directories = [ada.with_name(name) for name in CLUSTERS]
    for directory in directories:
        save(directory, 1, CLUSTERS)
    uploaders = [uploader_for(address, directory) for directory in directories]
    for uploader in uploaders:
        uploader.finish()
    poll_until(lambda: all(uploader.is_closed for uploader in uploaders), *uploaders)
    assert 1 in [record.safe_step for record in map(SyncRecord.read, directories) if record]


def test_unreadable_last_checkpoint_is_an_error(address: str, ada: Path) -> None:
    save(ada, 1)
    save(ada, 2)
    (final_path(ada, 2) / WEIGHTS).write_bytes(b"truncated")
    finish(uploader := uploader_for(address, ada))
    assert uploader.error.startswith("step 2 cannot be read from the disk")
    assert (ada / "events.jsonl").read_text().count("so it is not uploaded") == 1
    assert stored_steps(address) == [1]


@settings(max_examples=30)
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 3000)), max_size=10))
def test_copy_follows_a_log_that_grows_and_is_truncated(changes: list[tuple[bool, int]]) -> None:
    with tempfile.TemporaryDirectory() as home:
        bucket, path, copy = Bucket(f"{home}/run"), Path(home, "metrics.jsonl"), Path(home, "copy")
        uploader, files, present = (
            RunFileUploader(bucket, "ada", Path(home)),
            dict[str, Any](),
            list[LogPart](),
        )
        for number, (grows, size_bytes) in enumerate(changes):
            with path.open("ab") as file:
                if grows:
                    file.write(bytes([number]) * size_bytes)
                else:  # a resume drops an incomplete record, and starts a new uploader
                    file.truncate(min(size_bytes, file.tell()))
                    file.write(b"resumed")
                    uploader = RunFileUploader(bucket, "ada", Path(home))
            uploader.upload(files)
            download_file(bucket, "ada", files[path.name], copy, present)
            assert copy.read_bytes() == path.read_bytes()


def test_growing_log_has_few_parts(address: str, ada: Path) -> None:
    uploader, files = RunFileUploader(Bucket(address), "ada", ada), dict[str, list[LogPart]]()
    for _ in range(300):
        with (ada / "metrics.jsonl").open("ab") as file:
            file.write(b"0123456789")
        uploader.upload(files)
    assert len(files["metrics.jsonl"]) <= 3000 // 512 + 6


def test_damaged_log_does_not_prevent_a_start(
    address: str, ada: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (ada / "metrics.jsonl").write_bytes(b"x" * 3000)
    finish(uploader_for(address, ada))
    shutil.rmtree(ada)
    flip_byte(Path(address, log_part("ada", Bucket(address).read_indexes()["ada"].files["metrics.jsonl"][1])))
    restore_run_files(address, ada)
    assert (ada / "metrics.jsonl").read_bytes() == b"x" * 1024
    assert "metrics.jsonl is restored up to that part" in caplog.text


@pytest.mark.slow
def test_only_a_cluster_with_its_checkpoint_starts_during_an_outage(
    ada: Path, server: S3, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = f"s3://{BUCKET}/run"
    save(ada, 1)
    finish(uploader_for(address, ada))
    monkeypatch.setattr(bucket_module, "PATIENCE_S", 0.0)
    server.refuses_until_s = math.inf
    restore_run_files(address, ada)
    keep_only(ada, [])
    with pytest.raises(OutageError, match=f"^train.remote_storage: {address} is unavailable"):
        restore_run_files(address, ada)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "operation"), [("PUT", "write"), ("DELETE", "delete"), ("GET", "list")])
def test_missing_permission_is_named_at_the_start(ada: Path, server: S3, method: str, operation: str) -> None:
    server.error_for = lambda request: "AccessDenied" if request["REQUEST_METHOD"] == method else None
    with pytest.raises(
        RemoteStorageError, match=f"cannot {operation} objects: s3://{BUCKET}: access is denied"
    ):
        restore_run_files(f"s3://{BUCKET}/run", ada)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["uploader", "training"])
def test_kill_during_an_upload_leaves_no_visible_checkpoint(ada: Path, server: S3, victim: str) -> None:
    """The store holds back the last of three parts until the process is dead."""
    address, saved = f"s3://{BUCKET}/run", {1: save(ada, 1)}
    finish(uploader_for(address, ada))
    saved[2] = save(ada, 2, size_bytes=2**25 + 1)
    server.error_for = lambda request: "AccessDenied" if request["PATH_INFO"].endswith(".000002") else None
    command = [sys.executable, "-m", "moe_fragment.remote_storage"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin is not None
        process.stdin.write(job_for(address, ada, 2, resumed_step=1).model_dump_json().encode() + b"\n")
        until(lambda: server.refused and server.received_bytes > 2**25, 60.0, lambda: "no upload")
        if victim == "uploader":
            process.kill()
        else:
            process.stdin.close()
        assert process.wait(scale_timeout(30.0))
    server.error_for = lambda request: None
    assert len(uploads(address)) == 2
    assert download(address) == {1: saved[1]}

    restore_run_files(address, ada)
    assert UploadProcess(job_for(address, ada, resumed_step=2)).finish() == ""
    assert download(address) == saved


@pytest.mark.slow
def test_dead_uploader_is_replaced(address: str, ada: Path) -> None:
    process = UploadProcess(job_for(address, ada))
    process._process.kill()
    process._process.wait()
    weights = save(ada, 1)
    process.restart_if_dead(1)
    assert process.finish() == ""
    assert download(address) == {1: weights}
    assert json.loads((ada / "events.jsonl").read_text())["kind"] == "uploaded"


@pytest.mark.slow
def test_last_upload_gives_up_with_the_reason(ada: Path, server: S3) -> None:
    save(ada, 1)
    server.refuses_until_s = math.inf
    reason = UploadProcess(job_for(f"s3://{BUCKET}/run", ada, patience_s=1.0)).finish()
    assert reason.startswith(f"no progress for 1 s: s3://{BUCKET}/run is unavailable")
