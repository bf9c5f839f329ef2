"""Real pytest runs in a small git repository record their tests, resume, and report."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.patience import scale_timeout
from tests.records.plugin import remove_group
from tests.records.store import PieceRecords, Record, Revision

ROOT = Path(__file__).parents[2]
SUITE = """
import os, pathlib, signal, time
import pytest

@pytest.mark.xdist_group("all")
@pytest.mark.parametrize("name", ["a", "b@c", "d"])
def test_step(name, tmp_path):
    with open("executed", "a") as file:
        file.write(f"{name} ")
    (tmp_path / "launcher.log").write_text(f"the log of {name}")
    print("the output of", name)
    if name == "b@c":
        exec(compile(os.environ["SECOND_TEST"], "second_test", "exec"))
"""
CHILDREN = """
import subprocess, sys
import pytest

WORKER = '''
import sys, time
for line in sys.stdin:
    end = time.process_time() + 0.3
    while time.process_time() < end: pass
    print(flush=True)
'''

@pytest.fixture(scope="session")
def shared():
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {WORKER!r}])"
    with subprocess.Popen([sys.executable, "-c", parent], stdin=-1, stdout=-1, bufsize=0) as process:
        yield process

def test_ended_child():
    subprocess.run([sys.executable, "-c", WORKER], input=b"work")

def test_running_grandchild(shared):
    shared.stdin.write(b"work\\n" * 2)
    shared.stdout.readline()
    shared.stdout.readline()

def test_idle(shared):
    pass
"""
WORKERS = ("-p", "xdist.plugin", "-n", "2", "--dist", "loadgroup")


class Project:
    """A repository with one test module, whose second test executes the code that `run` is given."""

    def __init__(self, root: Path) -> None:
        self.root = root
        root.mkdir()
        (root / ".gitignore").write_text("records/\nexecuted\n__pycache__/\n.pytest_cache/\n")
        (root / "pytest.ini").write_text("[pytest]\nmarkers = xdist_group\n")
        (root / "test_suite.py").write_text(SUITE)
        self._execute("git", "init").check_returncode()
        self.commit()

    def commit(self) -> None:
        self._execute("git", "add", ".").check_returncode()
        identity = ("-c", "user.name=test", "-c", "user.email=test@example.invalid")
        self._execute("git", *identity, "commit", "--allow-empty", "-m", "Change").check_returncode()

    def run(self, *options: str, second_test: str = "") -> tuple[int, str]:
        """Resume the suite. Return the exit code and the names of the tests that were executed."""
        (self.root / "executed").write_text("")
        plugin = ("-p", "tests.records.plugin", "--records=records", "--resume")
        command = (
            sys.executable,
            "-m",
            "pytest",
            *plugin,
            f"--basetemp={self.root.parent / 'tmp'}",
            *options,
        )
        code = self._execute(*command, SECOND_TEST=second_test).returncode
        return code, (self.root / "executed").read_text().strip()

    def report(self, *pieces: str) -> tuple[int, list[str], str]:
        """Return the report's exit code, its counts of passed, failed, skipped and missing tests, and its text."""
        done = self._execute(sys.executable, "-m", "tests.records.report", "records", "all", *pieces)
        total = next(line for line in done.stdout.splitlines() if line.startswith("total"))
        return done.returncode, total.split()[1:5], done.stdout

    @property
    def records(self) -> PieceRecords:
        return PieceRecords(self.root / "records", Revision.read(self.root), "all")

    def _execute(self, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            **variables,
        }
        return subprocess.run(
            command, cwd=self.root, env=environment, capture_output=True, text=True, timeout=scale_timeout(60)
        )


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path / "project")


@pytest.mark.parametrize(
    "options", [(), pytest.param(WORKERS, marks=pytest.mark.slow)], ids=["one process", "workers"]
)
def test_failed_test_keeps_its_logs_and_runs_again(project: Project, options: tuple[str, ...]) -> None:
    assert project.run(*options, second_test="assert 1 == 2, 'the cause'") == (1, "a b@c d")
    assert project.report()[:2] == (1, ["2", "1", "0", "0"])
    assert project.run(*options) == (0, "b@c")
    code, counts, text = project.report()
    assert (code, counts) == (0, ["3", "0", "0", "0"])
    assert "Failed, and passed later:\n  test_suite.py::test_step[b@c]\n" in text
    logs = Path(text.rpartition("logs: ")[2].strip())
    assert "AssertionError: the cause" in (logs / "report.txt").read_text()
    assert "the output of b@c" in (logs / "report.txt").read_text()
    assert [log.read_text() for log in logs.rglob("launcher.log")] == ["the log of b@c"]
    assert project.run(*options) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGKILL, -9), (signal.SIGINT, 2)], ids=["kill", "Ctrl-C"]
)
def test_interrupted_run_resumes(project: Project, number: int, code: int) -> None:
    assert project.run(second_test=f"os.kill(os.getpid(), {number:d}); time.sleep(60)") == (code, "a b@c")
    assert project.report()[:2] == (1, ["1", "0", "0", "2"])
    assert project.run() == (0, "b@c d")


@pytest.mark.slow
def test_crashed_worker_fails_its_test(project: Project) -> None:
    assert project.run(*WORKERS, "--max-worker-restart=0", second_test="os._exit(1)")[0] == 1
    assert "Failed:\n  test_suite.py::test_step[b@c]\n" in project.report()[2]
    assert project.run(*WORKERS) == (0, "b@c d")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["test_suite.py", "untracked.py"])
def test_records_count_only_for_their_clean_commit(project: Project, name: str) -> None:
    assert project.run() == (0, "a b@c d")
    with (project.root / name).open("a") as file:
        file.write("\n")
    assert project.run() == (0, "a b@c d")
    assert project.run("-x", second_test="assert False") == (1, "a b@c")
    _, counts, text = project.report()
    assert counts == ["1", "1", "0", "1"]
    assert "proves nothing about a commit" in text
    project.commit()
    assert project.run() == (0, "a b@c d")


@pytest.mark.slow
def test_edit_during_a_run_ends_the_credit(project: Project) -> None:
    assert project.run(second_test="pathlib.Path('edit.py').touch()") == (0, "a b@c d")
    (project.root / "edit.py").unlink()
    assert project.run() == (0, "b@c d")


@pytest.mark.slow
def test_other_version_of_a_dependency_runs_everything_again(project: Project) -> None:
    metadata = project.root / "library-0.dist-info" / "METADATA"
    metadata.parent.mkdir()
    (metadata.parent / ".gitignore").write_text("*")
    (project.root / "constraints.txt").write_text("library==1\n")
    project.commit()
    for version, executed in [(1, "a b@c d"), (1, ""), (2, "a b@c d")]:
        metadata.write_text(f"Name: library\nVersion: {version}\n")
        assert project.run() == (0, executed)


@pytest.mark.slow
def test_skipped_and_unselected_tests_have_not_passed(project: Project) -> None:
    assert project.run("test_suite.py::test_step[a]") == (0, "a")
    assert project.report()[:2] == (1, ["1", "0", "0", "unknown"])
    assert project.run(second_test="pytest.skip('no server')") == (0, "b@c d")
    assert project.report()[:2] == (0, ["2", "0", "1", "0"])
    assert project.report("never-started")[:2] == (1, ["2", "0", "1", "unknown"])
    assert project.run() == (0, "b@c")


@pytest.mark.slow
def test_piece_with_a_module_that_cannot_be_imported_is_incomplete(project: Project) -> None:
    (project.root / "test_broken.py").write_text("import missing_module\n")
    project.commit()
    assert project.run(*WORKERS) == (1, "a b@c d")
    assert project.report()[:2] == (1, ["3", "0", "0", "unknown"])
    assert project.run(*WORKERS) == (1, "")


@pytest.mark.slow
def test_cpu_time_of_other_processes_goes_to_the_test_that_used_them(project: Project) -> None:
    (project.root / "test_suite.py").write_text(CHILDREN)
    assert project.run()[0] == 0
    ended, running, idle = (record.cpu_s for record in project.records.read())
    assert ended >= 0.3
    assert running >= 0.55  # the kernel counts in steps of 10 ms
    assert idle < running


def test_line_that_a_kill_cut_off_loses_no_other_record(tmp_path: Path) -> None:
    records = PieceRecords(tmp_path, Revision("abc", is_clean=True), "unit")
    records.append([Record("a", "environment"), Record("b", "environment")])
    path = tmp_path / "abc" / "unit.jsonl"
    path.write_bytes(path.read_bytes()[:-5])
    records.append([Record("c", "environment")])
    assert records.find_passed("environment") == {"a", "c"}


def test_tree_without_git_is_never_clean(tmp_path: Path) -> None:
    assert str(Revision.read(tmp_path)) == "unversioned-dirty"


@pytest.mark.parametrize("test", ["tests/a.py::test_b", "tests/a.py::test_b[c@d]"])
def test_group_is_removed_from_an_id(test: str) -> None:
    assert remove_group(test) == remove_group(f"{test}@tests/a.py") == test
