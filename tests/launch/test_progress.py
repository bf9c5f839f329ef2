"""Progress output in a terminal and in a log file."""

from __future__ import annotations

import fcntl
import os
import pty
import re
import struct
import subprocess
import sys
import termios
from types import SimpleNamespace

import pytest

from moe_fragment.launch.progress import ProgressLine

SHOWN = """
from moe_fragment.launch.progress import ProgressLine

progress = ProgressLine(260, "demo")
progress.check()
progress.note("starting clusters")
for _ in range(2):
    progress.wait("loading the data")
for step in range(1, 261):
    progress.show(step, loss=12.3456, tokens_per_s=12345.6, remote_fraction=0.5, wan_bytes=29_400_000)
    if step == 100:
        progress.note("step 100: evaluation loss 2.1842 on 32,768 tokens")
progress.close()
"""


def terminal_output(columns: int) -> str:
    """Run the sample program in a terminal of the given width and return its output."""
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
    with subprocess.Popen([sys.executable, "-c", SHOWN], stderr=theirs) as process:
        os.close(theirs)
        sent = b""
        while True:
            try:
                sent += os.read(ours, 65536)
            except OSError:  # EOF on a pseudo-terminal
                break
    os.close(ours)
    assert process.returncode == 0
    return sent.decode()


@pytest.mark.parametrize(("columns", "figures"), [(60, 1), (80, 3), (120, 4)])
def test_a_terminal_shows_one_line_that_fits(columns: int, figures: int) -> None:
    sent = terminal_output(columns)
    drawn = [part for part in re.split(r"[\r\n]+", sent) if part.strip()]
    assert max(map(len, drawn)) <= columns
    assert drawn[0] == "demo: checking the recipe (00:00)"
    stay = [line.rpartition("\r")[2] for line in sent.split("\r\n") if line.rpartition("\r")[2].strip()]
    assert stay[:2] == ["starting clusters", "step 100: evaluation loss 2.1842 on 32,768 tokens"]
    assert stay[2].startswith("demo 100%|")
    assert len(stay) == 3
    result = [
        text for text in ("loss 12.346", "12,346 tok/s", "29.4 MB/step", "50% remote") if text in stay[2]
    ]
    assert len(result) == figures


def test_missing_clusters_are_shown_first(capsys: pytest.CaptureFixture[str]) -> None:
    progress = ProgressLine(2, "demo")
    progress.show(
        2, loss=2.5, tokens_per_s=1000.0, remote_fraction=0.5, wan_bytes=1000, missing={"bob": 1, "cyd": 2}
    )
    assert "step 2 of 2, without bob since 1, without cyd since 2, loss 2.500" in capsys.readouterr().err


def test_lines_are_throttled_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    progress = ProgressLine(260, "demo")
    progress.check()
    progress.wait("loading the data")
    progress.wait("loading the data")
    for step in range(1, 261):
        progress.show(step, loss=2.5, tokens_per_s=1000.0, remote_fraction=0.5, wan_bytes=1000)
    progress.close()
    out, err = capsys.readouterr()
    assert out == ""
    assert err.splitlines() == [
        "demo: loading the data",
        "demo: step 1 of 260, loss 2.500, 1,000 tok/s, 1 kB/step, 50% remote",
        "demo: step 260 of 260, loss 2.500, 1,000 tok/s, 1 kB/step, 50% remote",
    ]


def test_lines_show_the_time_left(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run resumes at step 50, and later rolls back to step 40 after a long pause."""
    times_s = iter([0, 60, 1000, 1040])
    monkeypatch.setattr("moe_fragment.launch.progress.time", SimpleNamespace(monotonic=times_s.__next__))
    progress = ProgressLine(100, "demo")
    for step in (50, 52, 40, 44):
        progress.show(step, loss=2.5, tokens_per_s=1000.0, remote_fraction=0.5, wan_bytes=1000)
    endings = [line.rpartition(", ")[2] for line in capsys.readouterr().err.splitlines()]
    assert endings == ["50% remote", "24 min left", "50% remote", "9 min 20 s left"]


def test_periodic_dispatch_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    terminal_output = {"loss": 2.5, "tokens_per_s": 1000.0, "remote_fraction": 0.05, "wan_bytes": 1000.0}
    ProgressLine(2, "demo").show(2, **terminal_output, exchange_every=10)  # type: ignore[arg-type]
    assert "1 kB/step, 5% remote by 1 step in 10" in capsys.readouterr().err


def test_a_cluster_may_read_no_data(capsys: pytest.CaptureFixture[str]) -> None:
    ProgressLine(2, "demo").show(2, loss=0.0, tokens_per_s=0.0, remote_fraction=0.5, wan_bytes=1000)
    assert "step 2 of 2, reads no data, 1 kB/step, 50% remote" in capsys.readouterr().err
