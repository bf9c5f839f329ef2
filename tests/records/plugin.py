"""The pytest plugin behind `--records` and `--resume`.

The process that runs a test measures it and attaches the figures to the test's reports. The main process
writes the records. Without xdist, the two are the same process.
"""

from __future__ import annotations

import dataclasses
import hashlib
import importlib.metadata
import platform
import re
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests.records.cpu_time import measure_cpu_s
from tests.records.failure_logs import find_temporary_directories, keep_logs
from tests.records.store import FAILED, PASSED, SKIPPED, PieceRecords, Record, Revision

_WRITE_INTERVAL_S = 3.0
"""Each write asks git whether the tree has changed, so the records of quick tests are written together."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--records", type=Path, help="record each test's result and times in this directory")
    parser.addoption("--records-name", help="the name under which to record; default: that of --piece")
    parser.addoption("--resume", action="store_true", help="skip tests that have passed on this commit")


def pytest_configure(config: pytest.Config) -> None:
    directory = config.getoption("records")
    if directory is None:
        if config.getoption("resume"):
            raise pytest.UsageError("--resume needs the records of the earlier run; pass --records=DIRECTORY")
        return
    directory = directory.absolute()
    piece = config.getoption("records_name") or config.getoption("piece", None) or "all"
    if hasattr(config, "workerinput"):
        revision = Revision(**config.workerinput["revision"])
        passed = set(config.workerinput["passed"])
    else:
        writer = Writer(config, directory, piece)
        config.pluginmanager.register(writer)
        revision = writer.revision
        passed = writer.passed
    config.pluginmanager.register(Meter(PieceRecords(directory, revision, piece), passed))


def identify_environment(root: Path) -> str:
    """Hash the versions of Python, torch and the packages in `constraints.txt`. Other tools may come and go."""
    constraints = root / "constraints.txt"
    pins = constraints.read_text(encoding="utf-8") if constraints.exists() else ""
    versions = [platform.python_version()]
    for name in sorted({"torch", *re.findall(r"^([\w.-]+)==", pins, flags=re.MULTILINE)}):
        versions += [f"{name}=={found.version}" for found in importlib.metadata.distributions(name=name)]
    return hashlib.sha256(" ".join(versions).encode()).hexdigest()[:12]


def remove_group(node_id: str) -> str:
    """Remove the suffix `@GROUP` that xdist appends to a test's ID."""
    return node_id.rpartition("@")[0] if node_id.rfind("@") > node_id.rfind("]") else node_id


class Meter:
    """Leaves out the tests that have passed, measures the others, and keeps the logs of failures."""

    def __init__(self, records: PieceRecords, passed: set[str]) -> None:
        self._records = records
        self._passed = passed
        self._cpu_s = 0.0
        self._has_collection_error = False

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._has_collection_error |= report.failed

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        if _selects_whole_piece(config) and not self._has_collection_error:
            self._records.write_tests(remove_group(item.nodeid) for item in items)
        done = [item for item in items if remove_group(item.nodeid) in self._passed]
        items[:] = [item for item in items if remove_group(item.nodeid) not in self._passed]
        config.hook.pytest_deselected(items=done)

    def pytest_collection_finish(self) -> None:
        self._cpu_s = measure_cpu_s()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed:
            base = item.config._tmp_path_factory.getbasetemp()  # type: ignore[attr-defined]
            directories = find_temporary_directories((getattr(item, "funcargs", None) or {}).values(), base)
            logs = keep_logs(self._records.failures, remove_group(item.nodeid), report, directories)
            report.logs = str(logs)  # type: ignore[attr-defined]
        if report.when == "teardown":
            before_s = self._cpu_s
            self._cpu_s = measure_cpu_s()
            report.cpu_s = max(0.0, self._cpu_s - before_s)  # type: ignore[attr-defined]
        return report


class Writer:
    """Turns reports into records, and credits them to the commit only while the tree is unchanged."""

    def __init__(self, config: pytest.Config, directory: Path, piece: str) -> None:
        self._root = config.rootpath
        self._directory = directory
        self._piece = piece
        self._environment = identify_environment(self._root)
        self._running: dict[str, Record] = {}
        self._finished: list[Record] = []
        self._written_at = -_WRITE_INTERVAL_S
        self.revision = Revision.read(self._root)
        self.passed: set[str] = set()
        if not self.revision.is_clean:
            self._records.clear()
        elif config.getoption("resume"):
            self.passed = self._records.find_passed(self._environment)

    @property
    def _records(self) -> PieceRecords:
        return PieceRecords(self._directory, self.revision, self._piece)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """Give all xdist workers the same tests to skip, including a worker that replaces a crashed one."""
        node.workerinput["revision"] = dataclasses.asdict(self.revision)
        node.workerinput["passed"] = sorted(self.passed)

    def pytest_report_header(self) -> str:
        if not self.revision.is_clean:
            return f"records: {self.revision}; no test is skipped, because the tree is not a clean commit"
        return f"records: {self.revision}; skipping {len(self.passed)} tests that have passed"

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = remove_group(report.nodeid)
        record = self._running.setdefault(test, Record(test, self._environment))
        record.wall_s = round(record.wall_s + report.duration, 3)
        record.cpu_s = round(getattr(report, "cpu_s", 0.0), 3)
        if report.failed and record.result != FAILED:
            record.result = FAILED
            # A crashed worker has kept no logs.
            record.logs = getattr(report, "logs", None) or str(
                keep_logs(self._records.failures, test, report)
            )
        elif report.skipped and record.result == PASSED and not hasattr(report, "wasxfail"):
            record.result = SKIPPED
        if report.when not in ("setup", "call"):  # the teardown, or the crash of a worker
            self._finished.append(self._running.pop(test))
            if record.result == FAILED or time.monotonic() - self._written_at >= _WRITE_INTERVAL_S:
                self._write()

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self._write()
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.passed:
            session.exitstatus = pytest.ExitCode.OK

    def _write(self) -> None:
        if self.revision.is_clean and Revision.read(self._root) != self.revision:
            self.revision = dataclasses.replace(self.revision, is_clean=False)
        self._records.append(self._finished)
        self._finished.clear()
        self._written_at = time.monotonic()


def _selects_whole_piece(config: pytest.Config) -> bool:
    filters = ("keyword", "markexpr", "deselect", "ignore", "ignore_glob", "lf")
    has_paths = config.args_source == pytest.Config.ArgsSource.ARGS
    return not has_paths and not any(config.getoption(name, None) for name in filters)
