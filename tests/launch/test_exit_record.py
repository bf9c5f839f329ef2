"""The launcher learns why ranks have exited from their records, and from no other output."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from unittest import mock

import pytest

from moe_fragment.launch.cluster_supervisor import RankInputError
from moe_fragment.launch.exit_record import (
    ATTEMPT,
    ExitKind,
    ExitRecord,
    current_records,
    report_error,
    strip_records,
)
from moe_fragment.launch.interruption import RETRY_NOTE, find_interruption
from moe_fragment.launch.processes import Launcher
from moe_fragment.launch.restart_policy import RestartPolicy
from moe_fragment.launch.store_access import StoreAccess
from moe_fragment.settings.recipe import load_config
from tests.launch.fake_ranks import reports

TRAINS = "print('phase: taking the first step', flush=True)\n"
NO_MEMORY = "out of device memory in the first step"
IMITATIONS = [
    f"moe-fragment: {NO_MEMORY}",
    "lost contact: cluster bob is gone",
    f"launch: {RETRY_NOTE}",
    ExitRecord(NO_MEMORY, ExitKind.OUT_OF_MEMORY_IN_FIRST_STEP).encode("another").decode(),
]


def run(directory: Path, code: str, **variables: str) -> Launcher:
    """Run Python code as one attempt of a cluster, and wait for its end."""
    launcher = Launcher.run([sys.executable, "-uc", code], directory, "ada", 2, variables)
    launcher.process.wait()
    return launcher


def line(message: str, attempt: str, kind: ExitKind = ExitKind.ERROR) -> str:
    return ExitRecord(message, kind).encode(attempt).decode()


def messages(log: str, attempt: str) -> list[str]:
    return [record.message for record in current_records(log, attempt) if record.is_error]


def test_launcher_gets_the_first_line_and_people_get_all(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(ATTEMPT, "a")
    message = 'no "é" in exit record: {"x": 1}.'
    report_error(ExitRecord(f"{message}\nTraceback\n", ExitKind.OUT_OF_MEMORY, "2 GiB"))
    log = capfd.readouterr().err
    assert current_records(log, "a")[0] == ExitRecord(message, ExitKind.OUT_OF_MEMORY, "2 GiB", "a")
    assert strip_records(log) == f"moe-fragment: {message}\nTraceback\nmoe-fragment: 2 GiB\n"


def test_process_without_a_launcher_writes_only_the_message(capfd: pytest.CaptureFixture[str]) -> None:
    report_error(ExitRecord("no file"))
    assert capfd.readouterr().err == "moe-fragment: no file\n"


def test_undecodable_file_name_is_recorded() -> None:
    assert messages(line(os.fsdecode(b"no file \xff"), "a"), "a") == ["no file ?"]


def test_full_disk_does_not_stop_a_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ATTEMPT, "a")
    write = mock.Mock(side_effect=OSError(28, "No space left on device"))
    with mock.patch("os.write", write), mock.patch("sys.stderr", write=write):
        report_error(ExitRecord("no room"))
    assert write.call_count == 2


def test_first_failure_is_the_cause(tmp_path: Path) -> None:
    advice = f"{NO_MEMORY}; try{' less' * 50}"
    launcher = run(
        tmp_path,
        f"{reports('bob is gone', ExitKind.INTERRUPTED)}print('a progress bar', end='')\n"
        f"{reports(advice, ExitKind.OUT_OF_MEMORY, '2 GiB')}{reports('rank 1 died')}{reports('fourth')}exit(1)",
    )
    assert launcher.cause().message == advice
    shown = [f"  moe-fragment: {text}" for text in (advice, "2 GiB", "rank 1 died")]
    assert launcher.failure_report().splitlines()[1:] == shown


def test_rank_that_outlives_its_attempt_is_ignored(tmp_path: Path) -> None:
    earlier = run(tmp_path, f"{reports('of the earlier attempt')}exit(1)")
    launcher = run(tmp_path, "exit(1)")
    with launcher.log.open("a") as log:
        log.write(line("the launcher died", earlier.attempt))
    assert launcher.exit_records() == []
    launcher.log.write_text(line("after truncation", earlier.attempt))
    assert launcher.cause().message == "it ended with code 1"


def test_launch_reads_only_the_latest_attempt_of_a_remote_join(tmp_path: Path) -> None:
    outer = run(tmp_path, f"{reports('join has given up')}exit(1)")
    variables = {ATTEMPT: outer.attempt}
    first = run(tmp_path, reports(NO_MEMORY, ExitKind.OUT_OF_MEMORY_IN_FIRST_STEP), **variables)
    assert outer.cause().message == NO_MEMORY
    run(tmp_path, "exit(247)", **variables)
    assert outer.cause().message == "join has given up"
    run(tmp_path, reports("no file"), **variables)
    first.note("the launcher died", ExitKind.ERROR)
    assert [record.message for record in outer.exit_records() if record.is_error] == [
        "no file",
        "join has given up",
    ]


def test_nested_attempt_whose_start_was_not_logged_counts() -> None:
    log = line("", "a1", ExitKind.STARTED) + line("earlier", "a1") + line("latest", "a2")
    assert messages(log, "a") == ["latest"]


def test_truncated_record_is_never_misread() -> None:
    whole = line("first", "a1")
    for length in range(len(whole) - 1):
        for separator in ("", "\n", "other output\n"):
            assert messages(whole[:length] + separator + line("second", "a"), "a") == ["second"]


@pytest.mark.parametrize(
    "damaged", ['{"message": "no fi', '{"message": 1}', '{"message": "", "kind": "new"}', '{"a": ' * 5000]
)
def test_damaged_record_does_not_hide_the_cause(tmp_path: Path, damaged: str) -> None:
    launcher = run(tmp_path, "exit(1)")
    with launcher.log.open("a") as log:
        log.write(f"exit record: {damaged}\nmoe-fragment: no file\n{line('rank 0 died', launcher.attempt)}")
    assert launcher.cause().message == "rank 0 died"
    assert "moe-fragment: no file" in launcher.failure_report()


def test_cause_survives_the_loss_of_the_directory(tmp_path: Path) -> None:
    launcher = run(tmp_path / "ada", f"{reports('no directory')}exit(1)")
    shutil.rmtree(tmp_path / "ada")
    assert launcher.cause().message == "no directory"


def test_printed_text_is_no_record(tmp_path: Path) -> None:
    launcher = run(tmp_path, f"{TRAINS}print(*{IMITATIONS!r}, sep='\\n'); exit(1)")
    assert launcher.cause().message == "it ended with code 1"
    assert not find_interruption(launcher.exit_records())
    assert not launcher.is_retrying


@pytest.mark.parametrize(
    ("code", "ends_run"),
    [
        (reports(NO_MEMORY, ExitKind.OUT_OF_MEMORY_IN_FIRST_STEP), True),
        (reports(NO_MEMORY), False),
        (f"print(*{IMITATIONS!r}, sep='\\n')\n", False),
    ],
    ids=["recorded", "another error's message", "printed"],
)
def test_lack_of_memory_in_the_first_step_ends_the_run(tmp_path: Path, code: str, ends_run: bool) -> None:
    launcher = run(tmp_path, f"{TRAINS}{code}exit(1)")
    notes: list[str] = []
    policy = RestartPolicy([launcher], lambda _: launcher, 0, frozen_s=60.0, report=notes.append)
    assert policy.poll() is (launcher if ends_run else None)
    assert any("restarts in" in note for note in notes) != ends_run


@pytest.mark.parametrize("is_recorded", [True, False])
def test_only_a_recorded_denial_is_retried(tmp_path: Path, is_recorded: bool) -> None:
    code = reports("access is denied") if is_recorded else "print('moe-fragment: access is denied')\n"
    failure = RankInputError(run(tmp_path, f"{code}exit(2)"))
    assert "access is denied" in str(failure)
    access = StoreAccess(load_config("demo", [f"out={tmp_path}"]), "ada")
    with mock.patch.object(access, "_has_uploaded", return_value=True):
        assert access.should_retry(failure, print) == is_recorded
