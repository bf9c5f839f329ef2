"""The tokenizer of a run: bytes by default, or any that transformers can load.

The byte tokenizer needs no download and no training: token i below 256 is byte i, and the next three are BOS, EOS and
padding. It has no custom code, so an exported model's tokenizer opens in plain `AutoTokenizer`.
"""

from __future__ import annotations

import copy
import hashlib
import json
import shutil
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import (
    CONFIG_MAPPING,
    AutoConfig,
    AutoTokenizer,
    PreTrainedConfig,
    PreTrainedTokenizerBase,
    PreTrainedTokenizerFast,
)
from transformers.models.auto.tokenization_auto import get_tokenizer_config
from transformers.utils import CHAT_TEMPLATE_FILE

from moe_fragment.run_directory import (
    latest_manifest,
)
from moe_fragment.schema import ConfigError, read_text
from moe_fragment.settings.data import BYTES, DataConfig
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.model import ModelConfig

BOS, EOS, PAD = "<|bos|>", "<|eos|>", "<|pad|>"
_SAMPLE = "The quick brown fox, 1 2 3."


def load_tokenizer(
    name: str = BYTES,
    *,
    field: str = "data.tokenizer",
    revision: str | None = None,
    trust_remote_code: bool = False,
) -> PreTrainedTokenizerBase:
    """Load the built-in `bytes` tokenizer, or an `AutoTokenizer` from a directory or hub name.

    Python code in that directory or repository runs only with `trust_remote_code`.

    Raises:
        ConfigError: it cannot be loaded, has no vocabulary, or has no end-of-text token to put between documents.
    """
    if name == BYTES:
        return byte_tokenizer()
    if name.startswith(("/", "./", "../")) and not Path(name).exists():
        raise ConfigError(
            f"{field}: {name!r} cannot be loaded, because it does not exist on this machine; copy it there, or "
            f"set {field} to a copy. Every export of a run includes its tokenizer"
        )
    try:
        tokenizer: PreTrainedTokenizerBase = AutoTokenizer.from_pretrained(
            name,
            revision=revision,
            trust_remote_code=trust_remote_code,
            config=_model_config(name, revision),
            mistral_format=False,  # An installed mistral-common would replace the tokenizer and its template.
        )
    except Exception as error:  # A damaged file can raise any exception type.
        if not trust_remote_code:
            _refuse_custom_code(name, revision, field)
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        raise ConfigError(f"{field}: {name!r} cannot be loaded ({reason})") from None
    if _is_converted_tiktoken(tokenizer) and not trust_remote_code:
        _refuse_custom_code(name, revision, field)
    # Given only config.json, transformers builds the family's tokenizer with little more than its special tokens.
    ordinary = tokenizer.get_vocab().keys() - set(tokenizer.all_special_tokens)
    if len(ordinary) < 2:
        if not trust_remote_code:
            _refuse_custom_code(name, revision, field)
        raise ConfigError(
            f"{field}: {name!r} has no vocabulary, so all text would be lost; copy the tokenizer files "
            f"(tokenizer.json) there, or set {field} to a model that has them"
        )
    if tokenizer.eos_token_id is None:
        raise ConfigError(
            f"{field}: {name!r} has no end-of-text token, which separates documents; set its `eos_token`"
        )
    return tokenizer


def _model_config(name: str, revision: str | None) -> PreTrainedConfig | None:
    """Return the configuration from which `AutoTokenizer` may choose a class, or None to let it read the file.

    `AutoTokenizer` itself would run a trusted repository's configuration code. It would read an unknown model type
    with the generic class, which fails on the RoPE settings of Kimi-K2.
    """
    try:
        content, _ = PreTrainedConfig.get_config_dict(name, revision=revision)
    except OSError:  # `AutoTokenizer` reports a missing repository, and does not need this file
        return None
    if content.get("model_type") not in CONFIG_MAPPING:
        config = PreTrainedConfig()
        config.tokenizer_class = content.get("tokenizer_class")
        return config
    if "auto_map" in content:
        return AutoConfig.from_pretrained(name, revision=revision, trust_remote_code=False)
    return None


def _is_converted_tiktoken(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Return whether transformers built the tokenizer from a `tiktoken.model`.

    That file lacks the pattern that splits text into words. Transformers assumes GPT-4's, but Kimi's code has another.
    """
    return tokenizer.is_fast and Path(str(getattr(tokenizer, "vocab_file", ""))).name == "tiktoken.model"


def has_custom_code(name: str, revision: str | None = None) -> bool:
    """Return whether a tokenizer's configuration names a class in its own Python files. No such code is run."""
    try:
        classes = get_tokenizer_config(name, revision=revision).get("auto_map") or {}
    except Exception:  # `load_tokenizer` reports missing and damaged files
        return False
    return isinstance(classes, list) or "AutoTokenizer" in classes


def is_own_tokenizer(directory: Path) -> bool:
    """Return whether a directory holds the byte tokenizer or one that `init` has trained."""
    try:
        config = json.loads((directory / "tokenizer_config.json").read_bytes())
    except OSError, ValueError:
        return False
    return config.get("bos_token") == BOS and config.get("pad_token") == PAD


def _refuse_custom_code(name: str, revision: str | None, field: str) -> None:
    if has_custom_code(name, revision):
        raise ConfigError(
            f"{field}: {name!r} needs its own Python code, which would run on every machine of the fleet; "
            "review that code, then set data.trust_remote_code: true"
        ) from None


def recorded_revisions(config: FleetConfig, model: ModelConfig) -> dict[str, str | None]:
    """Look up the Hugging Face Hub revisions of the model and the adapter that the run started from.

    The revision is read from the run's checkpoints on this host. Return `{model name: revision}`, or an empty dict if
    none is recorded.
    """
    if not model.pretrained:
        return {}
    for cluster in config.fleet().names:
        if latest := latest_manifest(config.run_directory / cluster):
            base = latest[1].get("base")
            records = [base, base.get("initial_adapter")] if base else []
            return {record["name"]: record["revision"] for record in records if record}
    return {}


def run_tokenizer(
    config: DataConfig, revisions: Mapping[str, str | None] | None = None
) -> PreTrainedTokenizerBase:
    """Load a run's tokenizer, and set its chat template if `config` names one.

    `revisions` maps Hugging Face Hub repository names to the revision to load. The default is the latest revision.

    Raises:
        ConfigError: the tokenizer or the chat template cannot be loaded.
    """
    revisions = revisions or {}
    load = partial(load_tokenizer, trust_remote_code=config.trust_remote_code)
    tokenizer = load(config.tokenizer, revision=revisions.get(config.tokenizer))
    if config.chat_template is None:
        return tokenizer
    path = Path(config.resolve(config.chat_template)).expanduser()
    if path.is_file() or path.suffix in (".jinja", ".j2"):
        try:
            tokenizer.chat_template = read_text(path)
        except ConfigError as error:
            raise ConfigError(f"data.chat_template: {error}") from None
    else:
        source = load(str(path), field="data.chat_template", revision=revisions.get(str(path)))
        tokenizer.chat_template = source.chat_template
    if "messages" not in str(tokenizer.chat_template):
        raise ConfigError(
            f"data.chat_template: no chat template found in {config.chat_template!r}; expected a Jinja "
            "template that uses the `messages` variable"
        )
    return tokenizer


def bos_prefix(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Return the special tokens that the tokenizer puts before a text at inference: usually BOS, or none."""
    tokenizer = working_copy(tokenizer)
    plain, full = (tokenizer.encode(_SAMPLE, add_special_tokens=special) for special in (False, True))
    return next((full[:start] for start in range(len(full)) if full[start : start + len(plain)] == plain), [])


def vocabulary_size(tokenizer: PreTrainedTokenizerBase) -> int:
    """Return the largest token id plus one. This exceeds `len(tokenizer)` if some ids are unused."""
    return int(max(len(tokenizer), max(tokenizer.get_vocab().values()) + 1))


def working_copy(tokenizer: PreTrainedTokenizerBase) -> PreTrainedTokenizerBase:
    """Return a tokenizer that can encode text without modifying `tokenizer`.

    Encoding resets a tokenizer's truncation and padding settings. That would change the hash by which clusters compare
    their tokenizers. The result is therefore a copy if either setting is in use, and `tokenizer` itself otherwise.
    """
    backend: Any = getattr(tokenizer, "backend_tokenizer", None)
    return copy.deepcopy(tokenizer) if backend and (backend.truncation or backend.padding) else tokenizer


def byte_tokenizer() -> PreTrainedTokenizerFast:
    """Build a lossless byte-level tokenizer, whose first 256 token ids are the byte values."""
    vocabulary = {character: byte for byte, character in enumerate(_byte_characters())}
    vocabulary |= {token: 256 + i for i, token in enumerate((BOS, EOS, PAD))}
    backend = Tokenizer(models.BPE(vocab=vocabulary, merges=[]))
    # Splitting into words matters to merges only, and there are none.
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(
        tokenizer_object=backend,
        bos_token=BOS,
        eos_token=EOS,
        pad_token=PAD,
        split_special_tokens=True,  # "<|eos|>" inside a text is seven bytes of text, not the end of it
        clean_up_tokenization_spaces=False,
    )


def export_tokenizer(source: Path, out: Path) -> None:
    """Copy a saved tokenizer, rewriting its configuration so that both transformers 4 and 5 can load it.

    A tokenizer with a chat template recognizes special tokens in text, as it does when training renders a chat.
    """
    shutil.copytree(source, out, dirs_exist_ok=True)
    path = out / "tokenizer_config.json"
    config = json.loads(path.read_text())
    if config.get("tokenizer_class") == "TokenizersBackend":
        config["tokenizer_class"] = "PreTrainedTokenizerFast"
    if isinstance(config.get("extra_special_tokens"), list):
        config["additional_special_tokens"] = config.pop("extra_special_tokens")
    has_template = config.get("chat_template") or (out / CHAT_TEMPLATE_FILE).exists()
    if has_template and config.get("split_special_tokens"):
        config["split_special_tokens"] = False
    path.write_text(json.dumps(config, indent=2, ensure_ascii=False) + "\n")


def tokenizer_fingerprint(tokenizer: PreTrainedTokenizerBase) -> str:
    """Hash everything that determines how text is tokenized, so that clusters can compare their tokenizers."""
    digest = hashlib.sha256()
    backend: Any = getattr(tokenizer, "backend_tokenizer", None)
    if backend is not None:
        digest.update(backend.to_str().encode())
    else:
        digest.update(repr((type(tokenizer).__name__, sorted(tokenizer.get_vocab().items()))).encode())
    digest.update(repr((tokenizer.eos_token_id, tokenizer.bos_token_id)).encode())
    return digest.hexdigest()[:32]


def _byte_characters() -> list[str]:
    """Return the printable stand-in for each byte, as in GPT-2's `bytes_to_unicode`."""
    printable = {*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)}
    characters, substitutes = [], 0
    for byte in range(256):
        if byte in printable:
            characters.append(chr(byte))
        else:
            characters.append(chr(256 + substitutes))
            substitutes += 1
    return characters
