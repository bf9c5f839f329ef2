"""The ssh command that starts Python on a cluster's first host, run through a real shell."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from moe_fragment.launch.remote.ssh import host_of, python_command
from moe_fragment.topology import Cluster, Host
from moe_fragment.topology.remote_launch import Slurm, Start


def cluster(**start: object) -> Cluster:
    return Cluster(name="ada", hosts=(Host(host="me@oregon", slots=1),), start=Start(**start))


@pytest.mark.parametrize("directory", ["it's here", "~/it's here", "~"])
def test_python_starts_in_the_configured_directory(tmp_path: Path, directory: str) -> None:
    (tmp_path / "it's here").mkdir()
    module = tmp_path / "it's here" / "where.py"
    module.write_text("import os; print(os.getcwd(), os.environ['FROM_SETUP'])")
    (tmp_path / "where.py").write_text(module.read_text())
    words = python_command(
        cluster(directory=directory, python=sys.executable, setup="export FROM_SETUP='a  b'"), "where"
    )
    assert words[0] == "ssh"
    assert words[-2] == "me@oregon"
    # The test's home directory has no login scripts. ssh passes its last argument to the user's shell.
    output = subprocess.run(
        ["sh", "-c", words[-1]],
        cwd=tmp_path,
        env={**os.environ, "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    expected = tmp_path if directory == "~" else tmp_path / "it's here"
    assert output == f"{expected} a  b\n"


def test_missing_directory_fails_the_command() -> None:
    asked = subprocess.run(
        ["sh", "-c", python_command(cluster(directory="/none"), "this")[-1]], capture_output=True, check=False
    )
    assert asked.returncode
    assert b"/none" in asked.stderr


def test_ssh_host_selection() -> None:
    assert host_of(cluster()) == "me@oregon"
    assert host_of(cluster(ssh="jump")) == "jump"
    assert host_of(Cluster(name="ada", processes=2, start=Start(slurm=Slurm()))) is None
    assert python_command(Cluster(name="ada", processes=2, start=Start(slurm=Slurm())), "this") == [
        "bash",
        "-c",
        f"exec {sys.executable} -m this",
    ]


@pytest.mark.parametrize(
    ("setup", "code"),
    [
        ("X=a\nexport X\n", 0),
        ("if true; then\n  export X=a\nfi\n\n# it's done\n", 0),
        ("export X; read X <<END\na\nEND", 0),
        ("export X=a; cat;", 0),
        ("export X=a\n(exit 3) # fails\n", 3),
        ("set -e\nfalse\nexport X=a\n", 1),
    ],
)
def test_setup_runs_like_a_shell_script(tmp_path: Path, setup: str, code: int) -> None:
    (tmp_path / "show.py").write_text("import os; print(os.environ['X'], input())")
    result = subprocess.run(
        ["sh", "-c", python_command(cluster(directory="~", python=sys.executable, setup=setup), "show")[-1]],
        input="request\n",
        env={**os.environ, "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, result.stdout) == (code, "" if code else "a request\n"), result.stderr
