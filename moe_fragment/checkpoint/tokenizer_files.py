"""Saves the tokenizer and the generation config, which the checkpoints of a cluster share and an export needs."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from moe_fragment.checkpoint.retention import fsync_path
from moe_fragment.models.pretrained.loading import GENERATION

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def save_tokenizer_files(
    directory: Path, tokenizer: PreTrainedTokenizerBase, generation_config: bytes | None
) -> None:
    """Save the files in a cluster's run directory, replacing each one atomically.

    Earlier checkpoints depend on the existing files, so none is replaced until all new ones are on disk.

    Raises:
        OSError: a file cannot be written.
    """
    staging = directory / ".tokenizer.partial"
    shutil.rmtree(staging, ignore_errors=True)  # left by a process that was killed
    try:
        (staging / "tokenizer").mkdir(parents=True)  # transformers would only log a failure to create it
        try:
            tokenizer.save_pretrained(staging / "tokenizer")
        except Exception as error:  # tokenizers raises a bare Exception on a full disk
            raise OSError(str(error)) from None
        if generation_config is not None:
            (staging / GENERATION).write_bytes(generation_config)
        names = [path.relative_to(staging) for path in staging.rglob("*") if path.is_file()]
        for name in names:
            fsync_path(staging / name)
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
        for name in names:
            (staging / name).replace(directory / name)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
