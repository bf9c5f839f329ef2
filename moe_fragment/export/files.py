"""Copies the files that accompany the weights: tokenizer, generation settings, processors, licenses, code."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from huggingface_hub import list_repo_files
from transformers.utils import CHAT_TEMPLATE_FILE

from moe_fragment.data.tokenizer import (
    export_tokenizer,
    has_custom_code,
    load_tokenizer,
    tokenizer_fingerprint,
)
from moe_fragment.models.pretrained.loading import GENERATION
from moe_fragment.models.pretrained.source import Source
from moe_fragment.schema import ConfigError

BASE_CARD = "README.base.md"
_TOKENIZER_CONFIG = "tokenizer_config.json"
_WEIGHTS = re.compile(
    r"(?s).*\.(safetensors|bin|pt|pth|ckpt|distcp|gguf|h5|msgpack|npz|onnx|onnx_data|tflite)(\.index\.json)?"
)
_ABOUT_WEIGHTS = re.compile(
    r"(adapter|hf_quant|quant|quantize|quantization)_config\.json|params\.json|.*\.sig"
)
"""Mistral's `params.json` describes its `consolidated` weights and their quantization."""
_TOKENIZER = re.compile(
    r"(tokenizer|vocab|merges|added_tokens|special_tokens_map|chat_template|additional_chat_templates|tekken).*|.*\.model"
)
_VOCABULARY = re.compile(r"(vocab|merges|added_tokens)\..*|.*\.model")
"""Tokenizer files that depend on neither the chat template nor the choice of EOS. Converters to GGUF read them."""


def copy_run_files(cluster_directory: Path, out: Path) -> None:
    """Copy the tokenizer and the generation settings that the run saved."""
    if (cluster_directory / "tokenizer").is_dir():
        export_tokenizer(cluster_directory / "tokenizer", out)
    if (cluster_directory / GENERATION).is_file():
        shutil.copyfile(cluster_directory / GENERATION, out / GENERATION)


def copy_base_files(source: Source, out: Path) -> list[str]:
    """Copy the base model's auxiliary files to `out`.

    The weights and `config.json` are never copied. Call this after `copy_run_files`, because the run's own tokenizer
    and generation settings take precedence.

    Returns:
        Messages about skipped files, such as unreadable ones or a tokenizer that training did not use.
    """
    left_out = []
    names = set(_list_files(source.directory, source.directory, out.resolve()))
    if source.revision is not None:
        try:
            names |= set(list_repo_files(source.name, revision=source.revision))
        except Exception as error:  # the client has no common base class for being offline
            left_out.append(
                f"any files that are not in the hub cache; listing them failed ({type(error).__name__})"
            )
    names -= {"config.json", *(path.name for path in source.weight_files())}
    names = {name for name in names if not re.fullmatch(r"[^/]*\.(safetensors|bin)\.index\.json", name)}

    # A folder with weights is another copy of the model, such as `original/` or `checkpoint-500/`.
    top = {name: "".join(name.partition("/")[:2]) for name in names}
    if stale := {top[name] for name in names if _WEIGHTS.fullmatch(name) or _ABOUT_WEIGHTS.fullmatch(name)}:
        left_out.append(f"files that hold or describe other weights: {', '.join(sorted(stale))}")
    paths = {name: source.find(name) for name in sorted(names) if top[name] not in stale}
    if replaced := _replaced_tokenizer_files(list(paths), source.directory, out):
        left_out.append(
            f"the base's versions of these files, because the run has its own tokenizer or chat template: "
            f"{', '.join(replaced)}"
        )
        paths = {name: path for name, path in paths.items() if name not in replaced}
    if has_custom_code(str(out)):
        paths = {name: path for name, path in paths.items() if not (out / name).exists()}
    if (out / GENERATION).exists():
        paths.pop(GENERATION, None)
    for name, path in paths.items():
        if path is None:
            left_out.append(f"{name}, which cannot be read")
            continue
        target = out / _card_name(name)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, target)
    if paths.get(_TOKENIZER_CONFIG):
        _convert_tokenizer_config(out / _TOKENIZER_CONFIG)
    return left_out


def _list_files(directory: Path, root: Path, out: Path) -> Iterator[str]:
    """Yield the relative paths of all files, without the export itself and hidden folders such as `.git`."""
    for path in directory.iterdir():
        if not path.is_dir() or path.is_symlink():
            yield path.relative_to(root).as_posix()
        elif path != out and not path.name.startswith((".", "__pycache__")):
            yield from _list_files(path, root, out)


def _card_name(name: str) -> str:
    """Rename a base model's `README.md` to `README.base.md`, to make room for the export's own model card.

    `README.base.md` in turn becomes `README.base.base.md`. Other file names are returned unchanged.
    """
    return re.sub(r"^README((\.base)*\.md)$", r"README.base\1", name)


def _replaced_tokenizer_files(names: list[str], base: Path, out: Path) -> list[str]:
    """Return those of the base model's files `names` that contradict the run's tokenizer in `out`."""
    files = [name for name in names if _TOKENIZER.fullmatch(name)]
    if not files or not (out / _TOKENIZER_CONFIG).exists():
        return []
    if has_custom_code(str(out)):  # An export never runs that code, so it cannot compare the tokenizers.
        return [name for name in files if not (out / name).exists()]
    try:
        original = load_tokenizer(str(base))
        trained = load_tokenizer(str(out))
    except ConfigError:
        return files
    has_same_template = original.chat_template == trained.chat_template
    if has_same_template and tokenizer_fingerprint(original) == tokenizer_fingerprint(trained):
        return []
    if original.get_vocab() == trained.get_vocab():
        return [name for name in files if not _VOCABULARY.fullmatch(name) or (out / name).exists()]
    return files


def _convert_tokenizer_config(path: Path) -> None:
    """Rewrite `tokenizer_config.json` if `export_tokenizer` changes it."""
    with TemporaryDirectory() as source, TemporaryDirectory() as target:
        for file in (path, *path.parent.glob(CHAT_TEMPLATE_FILE)):
            shutil.copy(file, source)
        export_tokenizer(Path(source), Path(target))
        converted = Path(target, path.name).read_bytes()
    if json.loads(converted) != json.loads(path.read_bytes()):
        path.write_bytes(converted)
