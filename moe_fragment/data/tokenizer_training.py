"""Trains a byte-level BPE tokenizer on a sample of a recipe's text."""

from __future__ import annotations

from collections.abc import Iterator

from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from moe_fragment.data.chat_format import CHAT_TEMPLATE, reserved_tokens
from moe_fragment.data.corpora.documents import UNIT_BYTES
from moe_fragment.data.corpora.probes import PROBE_BYTES, probe
from moe_fragment.data.corpora.source_files import SourceFiles
from moe_fragment.data.lengths import local_cluster
from moe_fragment.data.pretokenized import find_pretokenized
from moe_fragment.data.sampling.domain import sample_text
from moe_fragment.data.tokenizer import BOS, EOS, PAD
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import DataConfig

_CHARACTERS_PER_TOKEN = 1000
"""The size of the sample, per entry of the vocabulary."""
_MIN_CHARACTERS = 1 << 23
_PIECE_CHARACTERS = 1 << 16
_PROBES = 256
_MAX_TOKEN_BYTES = 48
_WORDS = r"[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
"""No token spans two matches: words with their combining marks, single digits, punctuation and white space."""


def train_tokenizer(data: DataConfig, vocab_size: int) -> PreTrainedTokenizerFast:
    """Return a lossless tokenizer with up to `vocab_size` tokens and a chat template. The result is deterministic.

    Raises:
        ConfigError: a dataset is unreadable, or holds no text.
    """
    reserved = reserved_tokens(vocab_size)
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.Sequence(
        [
            pre_tokenizers.Split(Regex(_WORDS), behavior="isolated"),
            pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
        ]
    )
    backend.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size,
        min_frequency=2,
        special_tokens=[BOS, EOS, PAD, *reserved],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        max_token_length=_MAX_TOKEN_BYTES,
        show_progress=False,
    )
    texts = list(_sample(data, max(_MIN_CHARACTERS, _CHARACTERS_PER_TOKEN * vocab_size)))
    backend.train_from_iterator(texts, trainer)
    return PreTrainedTokenizerFast(
        tokenizer_object=backend,
        bos_token=BOS,
        eos_token=EOS,
        pad_token=PAD,
        extra_special_tokens=reserved,
        chat_template=CHAT_TEMPLATE,
        split_special_tokens=True,
        clean_up_tokenization_spaces=False,
    )


def is_tokenized(data: DataConfig) -> bool:
    """Return whether any dataset holds token ids instead of text."""
    if data.has_corpora:
        sources = (SourceFiles(data, name, local_cluster(data, name)) for name in data.domains)
        return any(source.is_tokenized for source in sources)
    names = (name for name, domain in data.domains.items() if domain.source != "builtin")
    return any(find_pretokenized(data, name, *_source(data, name)) for name in names)


def _source(data: DataConfig, name: str) -> tuple[str, str]:
    """Return the field that names a dataset's training text, and its path on this host."""
    return next(iter(data.paths(name, local_cluster(data, name)).items()))


def _sample(data: DataConfig, characters: int) -> Iterator[str]:
    """Yield pieces of text from all datasets, in proportion to their weights."""
    if data.has_corpora:
        yield from _sample_corpora(data, characters)
        return
    total_weight = sum(domain.weight or 1.0 for domain in data.domains.values())
    for name, domain in data.domains.items():
        if domain.source == "builtin":
            raise ConfigError(
                f"data.domains.{name}: no tokenizer is trained on this corpus; set data.tokenizer"
            )
        share = round(characters * (domain.weight or 1.0) / total_weight)
        for text in sample_text(data, name, local_cluster(data, name), _source(data, name)[0], share):
            yield from _pieces(text)


def _sample_corpora(data: DataConfig, characters: int) -> Iterator[str]:
    sources = {name: SourceFiles(data, name, local_cluster(data, name)) for name in data.domains}
    weights = {
        name: source.size_bytes if data.mixes_by_size else data.domains[name].weight or 1.0
        for name, source in sources.items()
    }
    for name, source in sources.items():
        missing = characters * weights[name] / sum(weights.values())
        units = min(max(1, int(missing / _PROBES / UNIT_BYTES)), PROBE_BYTES // UNIT_BYTES)
        for found in probe(source, source.train, units * UNIT_BYTES):
            for document in found.documents:
                missing -= len(document.content)
                yield from _pieces(str(document.content))
            if missing <= 0:
                break


def _pieces(text: str) -> Iterator[str]:
    for start in range(0, len(text), _PIECE_CHARACTERS):
        yield text[start : start + _PIECE_CHARACTERS].encode(errors="replace").decode()
