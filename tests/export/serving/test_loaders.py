"""The loaders of vLLM and SGLang get the merged weights from an adapter, given the command that the export prints."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import cache

import pytest

from moe_fragment.export.serving.commands import adapter_directory
from moe_fragment.export.serving.layouts import SGLANG, VLLM
from tests.export.serving.exports import cases, commands, export_both
from tests.export.serving.loader_process import MARKS, run_loader

pytestmark = MARKS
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
        # A failure is cached too, so that it is not repeated for every case.
        run_loader(f"run_{server.lower()}", home, home / "commands.json", home / "errors.json")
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
