"""The loaders of vLLM and SGLang get the merged weights from an adapter, given the command that the export prints."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from moe_fragment.export.serving.commands import adapter_directory
from moe_fragment.export.serving.layouts import SGLANG, VLLM
from tests.export.serving.exports import cases, commands, export_both

PACKAGES = Path(os.environ.get("SERVER_LOADERS") or Path(sys.prefix, "server-loaders"))
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("server-loaders"),
    pytest.mark.skipif(
        not PACKAGES.is_dir(), reason="vLLM and SGLang are missing; run `make server-loaders`"
    ),
]
_ENVIRONMENT = {
    "PYTHONPATH": os.pathsep.join([str(Path(__file__).parents[3]), str(PACKAGES)]),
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
Errors = Callable[[str], dict[str, str]]


@pytest.fixture(scope="module")
def errors(tmp_path_factory: pytest.TempPathFactory) -> Errors:
    """Load all cases of a server in one process, because importing the server is slow."""

    @cache
    def load_all(server: str) -> dict[str, str]:
        home = tmp_path_factory.mktemp(server)
        pairs = {}
        for family, targets in cases(server):
            name = f"{family} {targets}"
            exports = export_both(home / name, server, family, targets)
            pairs[name] = [*commands(exports.merged, server), *commands(exports.adapter, server)]
        merged, adapted = pairs["qwen3_moe all"]
        peft = home / "qwen3_moe all" / "adapter"
        directory = str(adapter_directory(peft, server))
        pairs["peft"] = [merged, [word.replace(directory, str(peft)) for word in adapted]]
        pairs["another adapter"] = [merged, pairs["qwen3_moe experts"][1]]
        (home / "commands.json").write_text(json.dumps(pairs))
        module = f"tests.export.serving.loaders.run_{server.lower()}"
        subprocess.run(
            [sys.executable, "-m", module, home / "commands.json", home / "errors.json"],
            env={**os.environ, **_ENVIRONMENT, "HOME": str(home)},
            check=False,  # A failure is cached too, so that it is not repeated for every case.
        )
        return json.loads((home / "errors.json").read_text()) if (home / "errors.json").exists() else {}

    return load_all


@pytest.mark.parametrize(
    ("server", "family", "targets"), [(server, *case) for server in (VLLM, SGLANG) for case in cases(server)]
)
def test_adapter_gives_the_merged_weights(errors: Errors, server: str, family: str, targets: str) -> None:
    if error := errors(server).get(f"{family} {targets}", "the loader's process failed"):
        pytest.fail(error, pytrace=False)


@pytest.mark.parametrize(("server", "refusal"), [(VLLM, "fused 3D MoE weights"), (SGLANG, "skipped")])
def test_wrong_adapters_are_noticed(errors: Errors, server: str, refusal: str) -> None:
    assert refusal in errors(server)["peft"]
    assert "not close" in errors(server)["another adapter"]
