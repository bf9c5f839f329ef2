"""Builds the shell commands that serve an exported model or adapter."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from moe_fragment.data.tokenizer import has_custom_code
from moe_fragment.export.result import Exported, Serving
from moe_fragment.export.serving.layouts import FAMILIES, LLAMA_CPP, SERVERS, SGLANG, VLLM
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
    """Return how each server runs a whole exported model."""
    out = exported.path
    if exported.needs_remote_code:
        return [Serving(server, note="no server implements FragmentMoe") for server in SERVERS]
    config = _read_json(out / "config.json")
    note = "" if config["model_type"] in FAMILIES else f"if it implements {exported.architecture}"
    gguf = out / "model.gguf"
    # Unless told otherwise, vLLM casts fp32 weights to bf16, llama.cpp to fp16, and SGLang to either of them.
    lossy = exported.fidelity.lossy_casts
    options = [*_trust_options(out), *(["--dtype", "float32"] if lossy else [])]
    convert = _shell(
        [*_CONVERT_MODEL, out, "--outfile", gguf, *(["--outtype", "f32"] if "float16" in lossy else [])]
    )
    llama_server = _shell(["llama-server", "--model", gguf, *_llama_cpp_stop_options(out, base)])
    llama_cpp_note = note if base else "if its converter knows the architecture and the tokenizer"
    servings = [
        Serving(VLLM, [_shell(["vllm", "serve", out, *options])], note),
        Serving(SGLANG, [_shell(["sglang", "serve", "--model-path", out, *options])], note),
        Serving(LLAMA_CPP, [convert, llama_server], llama_cpp_note),
    ]
    unable = _servers_without_dense_layers(config)
    reason = f"its {exported.architecture} does not support this pattern of dense and MoE layers"
    return [Serving(entry.server, note=reason) if entry.server in unable else entry for entry in servings]


def _servers_without_dense_layers(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the servers that would expect experts in a dense layer, as of vLLM 0.36.0 and SGLang 1.0.1."""
    if config["model_type"] in ("qwen2_moe", "qwen3_moe"):
        has_dense_layers = config.get("mlp_only_layers") or config.get("decoder_sparse_step", 1) > 1
        return (SGLANG,) if has_dense_layers else ()
    if config["model_type"] == "hy_v3" and "first_k_dense_replace" not in config:
        return (VLLM, SGLANG)
    return ()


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
    except (FileNotFoundError, ValueError):
        return {}


def _shell(command: Command) -> str:
    """Quote a command for a shell, so that no path looks like an option."""
    return shlex.join(
        f"./{word}" if isinstance(word, Path) and str(word).startswith("-") else str(word) for word in command
    )
