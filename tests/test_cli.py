"""Help, completion and exit codes of the `moe-fragment` command."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from moe_fragment import __version__, cli
from tests.patience import scale_timeout
from tests.viz.recorded import Recorded

COMMAND = str(Path(sys.executable).with_name("moe-fragment"))
HELP = """
import sys
from typer.testing import CliRunner
from moe_fragment.cli import app
runner = CliRunner()
names = [command.name or command.callback.__name__ for command in app.registered_commands]
for words in ([], *([name] for name in names)):
    result = runner.invoke(app, [*words, "-h"], prog_name="moe-fragment")
    assert result.exit_code == 0, result.output
    assert "Usage:" in result.output
    assert f"\\n    {' '.join(['moe-fragment', *words])}" in result.output, f"no example: {result.output}"
    assert max(map(len, result.output.splitlines())) <= 80
    assert words or "...\\n" not in result.output.partition("Commands:")[2], "a command's summary is truncated"
print(names, [name for name in ("torch", "transformers", "deepspeed", "datasets", "pandas") if name in sys.modules])
"""


def main(
    words: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> tuple[object, str, str]:
    """Run the CLI and return its exit code, stdout and stderr."""
    monkeypatch.setattr(sys, "argv", ["moe-fragment", *words])
    with pytest.raises(SystemExit) as ended:
        cli.main()
    out, err = capsys.readouterr()
    return ended.value.code, out, err


def test_help_imports_no_heavy_dependencies() -> None:
    result = subprocess.run(
        [sys.executable, "-c", HELP], capture_output=True, text=True, timeout=scale_timeout(60)
    )
    assert result.returncode == 0, result.stderr
    names = (
        "demo init doctor prepare launch cooldown rollback retire plan profile sweep status report diagnose "
        "trace place export notebooks coordinator join jobs collect"
    )
    assert result.stdout == f"{names.split()} []\n"


@pytest.mark.slow
def test_a_host_without_gpus_gets_no_warning_from_deepspeed() -> None:
    program = "from moe_fragment import cli; cli.app = lambda: __import__('deepspeed'); cli.main()"
    environment = {**os.environ, "CUDA_VISIBLE_DEVICES": ""}
    environment.pop("DS_ACCELERATOR", None)
    result = subprocess.run(
        [sys.executable, "-c", program],
        env=environment,
        capture_output=True,
        text=True,
        timeout=scale_timeout(120),
    )
    assert result.returncode == 0, result.stderr
    assert "accelerator" not in result.stdout + result.stderr


def test_version(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"], monkeypatch, capsys) == (0, f"moe-fragment {__version__}\n", "")


@pytest.mark.parametrize(
    ("typed", "completed"),
    [
        ("launch d", ["demo"]),
        ("plan --topology two-l", ["two-local"]),
        ("export ", ["runs/mine"]),
        ("launch own", []),
    ],
)
def test_shells_complete_names_and_runs(tmp_path: Path, typed: str, completed: list[str]) -> None:
    """Request completions as bash does. Bash falls back to file names if there are none."""
    (tmp_path / "runs" / "mine").mkdir(parents=True)
    asked = {
        "_MOE_FRAGMENT_COMPLETE": "complete_bash",
        "COMP_WORDS": f"moe-fragment {typed}",
        "COMP_CWORD": str(len(typed.split(" "))),
    }
    result = subprocess.run([COMMAND], capture_output=True, text=True, cwd=tmp_path, env=os.environ | asked)
    assert (result.stdout.split(), result.stderr) == (completed, "")


def test_bad_usage_exits_with_code_2(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    for words, message in (
        (["lunch"], "No such command 'lunch'"),
        (["launch"], "Missing argument 'RECIPE'"),
        (["coordinator", "--clusters", "0"], "Invalid value for '--clusters'"),
        (["coordinator", "--clusters", "2", "--port", "99999"], "Invalid value for '--port'"),
        (["export", str(tmp_path), "--out", "x", "--dtype", "fp8"], "'fp8' is not one of"),
        (["report", str(tmp_path / "none")], str(tmp_path / "none")),
        (["export", str(tmp_path), "--out", str(tmp_path / "x")], "no checkpoints found"),
        (["launch", str(tmp_path / "none.yaml")], f"{tmp_path}/none.yaml: no such file"),
    ):
        code, out, err = main(words, monkeypatch, capsys)
        assert (code, out) == (2, ""), words
        assert message in " ".join(err.split()), err


def test_report_writes_html(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """The page goes to the run directory or to FILE.html. A missing plotting library gives a one-line error."""
    run, page = tmp_path / "run", tmp_path / "page.html"
    Recorded(run, clusters=2).write(3).close()
    code, out, _ = main(["report", str(run), "--html", "--json"], monkeypatch, capsys)
    written = run / "report.html"
    assert (code, json.loads(out)) == (0, {"path": str(written), "size_bytes": written.stat().st_size})
    code, out, _ = main(
        ["report", str(run / "ada"), str(run / "bob"), "--html", str(page)], monkeypatch, capsys
    )
    assert (code, out.startswith(f"wrote {page} (")) == (0, True)
    page.unlink()
    monkeypatch.delitem(sys.modules, "moe_fragment.viz.html_report.page")
    monkeypatch.setitem(sys.modules, "jinja2", None)
    code, out, err = main(["report", str(run), "--html", str(page)], monkeypatch, capsys)
    assert (code, out, err) == (
        2,
        "",
        "moe-fragment: moe_fragment.viz needs jinja2: pip install jinja2\n",
    )
    assert not page.exists()


@pytest.mark.parametrize("flag", ["--json", ""])
@pytest.mark.timeout(90)
@pytest.mark.slow
def test_coordinator_prints_its_address_and_exits_on_sigterm(flag: str) -> None:
    words = ["coordinator", "--clusters", "2", *([flag] if flag else [])]
    process = subprocess.Popen(
        [COMMAND, *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "DS_ACCELERATOR": "cpu"},
    )
    try:
        assert process.stdout is not None
        text = process.stdout.readline()
        while flag and not text.endswith("}\n"):
            text += process.stdout.readline()
        if flag:
            assert json.loads(text) == {"address": json.loads(text)["address"], "clusters": 2}
            assert json.loads(text)["address"].startswith("localhost:")
        else:
            assert text.startswith("coordinator for 2 clusters at localhost:")
    finally:
        process.terminate()
        _, err = process.communicate(timeout=scale_timeout(20))
    assert (process.returncode, err) == (0, "")
