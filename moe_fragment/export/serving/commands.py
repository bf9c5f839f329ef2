"""Builds the shell commands that serve an exported model or adapter."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from safetensors import safe_open

from moe_fragment.data.tokenizer import has_custom_code
from moe_fragment.export.model_files import HEAD
from moe_fragment.export.result import Exported, Serving
from moe_fragment.export.serving.layouts import LLAMA_CPP, SGLANG, VLLM
from moe_fragment.export.serving.support import server_support, tokenizer_traits
from moe_fragment.export.serving.vllm_plugin import write_vllm_plugin
from moe_fragment.models.pretrained.loading import GENERATION, Pretrained

VLLM_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
"""Values that vLLM accepts for `--max-lora-rank`."""
_ADAPTER_NAME = "tuned"
_TEMPLATE = "chat_template.jinja"
_CONVERT_MODEL = ("python", "llama.cpp/convert_hf_to_gguf.py")
_CONVERT_ADAPTER = ("python", "llama.cpp/convert_lora_to_gguf.py")

Command = list[str | Path]


def adapter_directory(out: Path, server: str) -> Path:
    """Return the subdirectory of an exported adapter that holds a server's layout."""
    return out / server.lower()


def serve_model(exported: Exported, base: Pretrained | None) -> list[Serving]:
    """Return how each server runs a whole exported model. Add vLLM's plugin to the export if it needs one."""
    out = exported.path
    support = server_support(
        _read_json(out / "config.json"),
        exported.architecture,
        has_head=_has_head(out),
        tokenizer=tokenizer_traits(out),
    )
    # Unless told otherwise, vLLM casts fp32 weights to bf16, llama.cpp to fp16, and SGLang to either of them.
    lossy = exported.fidelity.lossy_casts

    def options(server: str) -> Command:
        needed = dict.fromkeys([*support[server].options, *_trust_options(out)])
        return [*needed, *(["--dtype", "float32"] if lossy else [])]

    gguf = out / "model.gguf"
    commands: dict[str, list[Command]] = {
        VLLM: [["vllm", "serve", out, *options(VLLM)]],
        SGLANG: [["sglang", "serve", "--model-path", out, *options(SGLANG)]],
        LLAMA_CPP: [
            [*_CONVERT_MODEL, out, "--outfile", gguf, *(["--outtype", "f32"] if "float16" in lossy else [])],
            ["llama-server", "--model", gguf, *_llama_cpp_stop_options(out, base)],
        ],
    }
    if support[VLLM].needs_plugin:
        commands[VLLM].insert(0, ["pip", "install", write_vllm_plugin(out)])
    return [
        Serving(
            server,
            [] if entry.obstacle else [*map(_shell, commands[server])],
            entry.obstacle or entry.condition,
        )
        for server, entry in support.items()
    ]


def _has_head(out: Path) -> bool:
    for path in out.glob("*.safetensors"):
        with safe_open(path, "pt") as file:
            if HEAD in file.keys():  # noqa: SIM118 (not a mapping)
                return True
    return False


def serve_adapter(server: str, out: Path, base: Pretrained, rank: int, keys: Iterable[str]) -> Serving:
    """Return how a server runs the adapter in `out`, with the chat template and stop tokens of training.

    `keys` names the tensors of `base`.
    """
    if server == VLLM:
        return _vllm_adapter(out, base, rank)
    if server == SGLANG:
        return _sglang_adapter(out, base, keys)
    return _llama_cpp_adapter(out, base)


def _vllm_adapter(out: Path, base: Pretrained, rank: int) -> Serving:
    directory = adapter_directory(out, VLLM)
    module = f"{_ADAPTER_NAME}={directory}"
    if "," in module:  # vLLM then expects JSON.
        module = json.dumps({"name": _ADAPTER_NAME, "path": str(directory)})
    max_rank = min(allowed for allowed in VLLM_RANKS if allowed >= rank)
    command: Command = ["vllm", "serve", *_base_arguments(base)]
    command += ["--enable-lora", "--max-lora-rank", str(max_rank), "--lora-modules", module]
    command += _tokenizer_options("--tokenizer", out, base)
    if _added_stop_token(out, base) is not None:
        command += ["--generation-config", out]
    return Serving(VLLM, [_shell(command)], f'request the model "{_ADAPTER_NAME}"')


def _sglang_adapter(out: Path, base: Pretrained, keys: Iterable[str]) -> Serving:
    command: Command = [
        "sglang",
        "serve",
        "--model-path",
        *_base_arguments(base),
        "--served-model-name",
        "base",
    ]
    command += ["--lora-paths", f"{_ADAPTER_NAME}={adapter_directory(out, SGLANG)}", "--lora-strict-loading"]
    if any(".shared_expert" in key for key in keys):
        # A shared expert that is fused with the routed experts has no module that could take its adapter.
        command.append("--disable-shared-experts-fusion")
    command += _tokenizer_options("--tokenizer-path", out, base)
    if _added_stop_token(out, base) is not None:
        stops = _stop_tokens(_read_json(out / GENERATION))
        command += ["--json-model-override-args", json.dumps({"eos_token_id": stops})]
    return Serving(SGLANG, [_shell(command)], f'request the model "base:{_ADAPTER_NAME}"')


def _llama_cpp_adapter(out: Path, base: Pretrained) -> Serving:
    directory = adapter_directory(out, LLAMA_CPP)
    base_gguf = directory / "base.gguf"
    adapter_gguf = directory / "adapter.gguf"
    lora: str | Path = adapter_gguf
    if "," in str(lora):  # The option takes a row of CSV.
        lora = '"' + str(lora).replace('"', '""') + '"'
    server: Command = ["llama-server", "--model", base_gguf, "--lora", lora]
    if (template := out / _TEMPLATE).exists():
        server += ["--jinja", "--chat-template-file", template]
    server += _llama_cpp_stop_options(out, base)
    commands: list[Command] = []
    if base.source.revision:  # The cache may hold only the weights.
        commands.append(["hf", "download", *_base_arguments(base)])
    commands.append([*_CONVERT_MODEL, base.source.directory, "--outfile", base_gguf])
    commands.append(
        [*_CONVERT_ADAPTER, directory, "--base", base.source.directory, "--outfile", adapter_gguf]
    )
    commands.append(server)
    return Serving(LLAMA_CPP, [_shell(command) for command in commands])


def _base_arguments(base: Pretrained) -> Command:
    source = base.source
    return [source.name, "--revision", source.revision] if source.revision else [source.directory]


def _tokenizer_options(option: str, out: Path, base: Pretrained) -> Command:
    if base.is_multimodal:  # The tokenizer is part of a processor, which the adapter lacks.
        return ["--chat-template", out / _TEMPLATE] if (out / _TEMPLATE).exists() else []
    return [option, out, *_trust_options(out)] if (out / "tokenizer_config.json").exists() else []


def _trust_options(out: Path) -> Command:
    return ["--trust-remote-code"] if has_custom_code(str(out)) else []


def _llama_cpp_stop_options(out: Path, base: Pretrained | None) -> Command:
    """Name the stop token that training added, because llama.cpp does not read it from `generation_config.json`."""
    token = _added_stop_token(out, base) if base else None
    return [] if token is None else ["--override-kv", f"tokenizer.ggml.eot_token_id=int:{token}"]


def _added_stop_token(out: Path, base: Pretrained) -> int | None:
    original = _stop_tokens(_read_json(base.source.find(GENERATION)) or base.config.to_dict())
    trained = _stop_tokens(_read_json(out / GENERATION))
    return next((token for token in reversed(trained) if token not in original), None)


def _stop_tokens(settings: dict[str, Any]) -> list[int]:
    tokens = settings.get("eos_token_id")
    return [tokens] if isinstance(tokens, int) else tokens or []


def _read_json(path: Path | None) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes())) if path else {}
    except FileNotFoundError, ValueError:
        return {}


def _shell(command: Command) -> str:
    """Quote a command for a shell, so that no path looks like an option."""
    return shlex.join(
        f"./{word}" if isinstance(word, Path) and str(word).startswith("-") else str(word) for word in command
    )
