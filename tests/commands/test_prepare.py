"""`moe-fragment prepare` as a real process."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
from filelock import FileLock
from typer.testing import CliRunner

from moe_fragment.cli import app
from moe_fragment.settings.recipe import Recipe
from tests.data.chats import make_tokenizer, write_jsonl
from tests.data.prepared import prepare, samples
from tests.patience import scale_timeout
from tests.train.runs import recipe_for


def wait_for(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + scale_timeout(60)
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


def has_exited(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_sigkill_loses_no_committed_shard(tmp_path: Path) -> None:
    make_tokenizer(bos=True).save_pretrained(tmp_path / "tokenizer")
    files = write_jsonl(tmp_path / "a.jsonl", [{"text": f"{n}assistant" * 200} for n in range(2000)])
    data = {"domains": {"web": {"source": "files", "files": files}}, "tokenizer": str(tmp_path / "tokenizer")}
    recipe = tmp_path / "recipe.yaml"
    recipe.write_text(json.dumps(recipe_for(tmp_path, sections={"data": data})))
    whole = Path(prepare(Recipe.load(recipe), tmp_path / "whole")["files"])
    arguments, shards = ["prepare", str(recipe), "--out", str(tmp_path / "out")], tmp_path / "out/web/train"
    shards.mkdir(parents=True)

    with contextlib.ExitStack() as stack:
        for path in sorted(whole.glob("*.npy"))[-2:]:  # the command cannot finish before it is killed
            stack.enter_context(FileLock(shards / f"{path.name}.lock"))
        command = [sys.executable, "-m", "moe_fragment.cli", *arguments, "--workers", "2"]
        process = stack.enter_context(subprocess.Popen(command))
        stack.callback(process.kill)
        wait_for(lambda: any(shards.glob("*.npy")) or process.poll() is not None)
        workers = wait_for(psutil.Process(process.pid).children)
        committed = {path: path.stat().st_mtime_ns for path in shards.glob("*.npy")}
        process.kill()
        assert process.wait() == -signal.SIGKILL
        wait_for(lambda: all(map(has_exited, workers)))

    assert 0 < len(committed) < len(list(whole.glob("*.npy")))
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert {path: path.stat().st_mtime_ns for path in committed} == committed
    resumed, expected = ({path.name: path.read_bytes() for path in top.iterdir()} for top in (shards, whole))
    assert resumed == expected
    Path(files).unlink()
    printed = result.stdout.split()[-1]
    assert samples(Recipe.load(recipe, [printed])) == samples(
        Recipe.load(recipe, [f"data.domains.web.files={whole}"])
    )
