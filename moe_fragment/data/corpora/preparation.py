"""Reads a whole corpus ahead of a run: to check it, or to write its tokens as shards."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from tqdm import tqdm

from moe_fragment.data.corpora.encoding import Tokens
from moe_fragment.data.corpora.source import Corpus
from moe_fragment.data.shards import MANIFEST, Manifest, Shard, checksum, locate_array
from moe_fragment.data.shared_cache import write_atomically
from moe_fragment.schema import ConfigError


def prepare_corpus(corpus: Corpus, workers: int, out: dict[str, Path]) -> int:
    """Tokenize a corpus, and return its number of training tokens. Finished shards of an earlier call are kept.

    `out` has the directories for `files` and `eval_files`. If it is empty, nothing is written.

    Raises:
        ConfigError: a file is unreadable, or the shards cannot be written.
    """
    encoder = corpus.settings.encoder
    manifest = Manifest(
        kind="text", source=corpus.record.fingerprint, encoding=encoder.settings, dtype=encoder.dtype
    )
    is_cancelled = threading.Event()

    def read(number: int) -> Iterable[Tokens]:
        for tokens in corpus.open_lane(number).token_arrays():
            if is_cancelled.is_set():
                raise InterruptedError
            bar.update(len(tokens))
            yield tokens

    def prepare(number: int) -> Shard:
        if out:
            return _write_shard(out["files"], manifest, number, read(number))
        return Shard(name=manifest.shard_name(range(0)), size_bytes=0, length=sum(map(len, read(number))))

    label = f"Tokenizing {corpus.files.where}"
    try:
        with (
            tqdm(desc=label, total=corpus.tokens, unit=" tokens", unit_scale=True, delay=2) as bar,
            ThreadPoolExecutor(workers) as pool,
        ):
            try:
                shards = [*pool.map(prepare, range(len(corpus.survey.lanes)))]
            finally:
                is_cancelled.set()
        if out:
            held_out = _write_shard(
                out["eval_files"], manifest, 0, [np.array(corpus.survey.held_out, dtype=np.int32)]
            )
            _write_manifest(out["eval_files"], manifest, [held_out])
            _write_manifest(out["files"], manifest, shards)
    except OSError as error:
        raise ConfigError(f"--out: the shards cannot be written ({error.strerror or error})") from None
    return sum(shard.length for shard in shards)


def _write_shard(directory: Path, manifest: Manifest, number: int, arrays: Iterable[Tokens]) -> Shard:
    path = directory / manifest.shard_name(range(number, number + 1))

    def write(partial: Path) -> None:
        header = {"descr": manifest.dtype, "fortran_order": False, "shape": (0,)}
        length = 0
        with partial.open("wb") as file:
            np.lib.format.write_array_header_1_0(file, header)
            for tokens in arrays:
                file.write(tokens.astype(manifest.dtype).tobytes())
                length += len(tokens)
            file.seek(0)  # NumPy pads the header, so the longer shape fits.
            np.lib.format.write_array_header_1_0(file, header | {"shape": (length,)})

    if not path.exists():
        directory.mkdir(parents=True, exist_ok=True)
        write_atomically(path, directory / f".{path.name}.partial", write)
    return Shard(
        name=path.name, size_bytes=path.stat().st_size, length=locate_array(path).length, crc32=checksum(path)
    )


def _write_manifest(directory: Path, manifest: Manifest, shards: list[Shard]) -> None:
    text = manifest.model_copy(update={"shards": shards}).model_dump_json(indent=1)
    write_atomically(
        directory / MANIFEST, directory / f".{MANIFEST}.partial", lambda path: path.write_text(text)
    )
