"""Runs a module of `loaders/` in a process that can import vLLM and SGLang."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

PACKAGES = Path(os.environ.get("SERVER_LOADERS") or Path(sys.prefix, "server-loaders"))
MARKS = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("server-loaders"),
    pytest.mark.skipif(
        not PACKAGES.is_dir(), reason="vLLM and SGLang are missing; run `make server-loaders`"
    ),
]
_ENVIRONMENT = {
    "CUDA_VISIBLE_DEVICES": "",
    "OMP_NUM_THREADS": "1",
    "VLLM_TARGET_DEVICE": "cpu",
    # The servers must neither report usage nor look for this machine's address.
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "SGLANG_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
}


def run_loader(module: str, home: Path, request: Path, result: Path) -> None:
    """Run a module with two files as arguments. It can also import the packages in `home/plugins`."""
    paths = [Path(__file__).parents[3], PACKAGES, home / "plugins"]
    own = {"HOME": str(home), "HF_HOME": str(home / "hub"), "PYTHONPATH": os.pathsep.join(map(str, paths))}
    command = [sys.executable, "-m", f"tests.export.serving.loaders.{module}", request, result]
    subprocess.run(command, env={**os.environ, **_ENVIRONMENT, **own}, check=False)
