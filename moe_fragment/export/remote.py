"""Downloads what an export needs from remote storage: the weights of one state, the tokenizer and the logs."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tqdm import tqdm

from moe_fragment.catalog.pieces import Piece
from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.rank_file import CHECKSUMS
from moe_fragment.export.checkpoints import StoredRun
from moe_fragment.remote_storage.bucket import DamagedObjectError
from moe_fragment.remote_storage.listing import BucketLister, find_upload
from moe_fragment.remote_storage.mirror import Mirror, open_run
from moe_fragment.remote_storage.tensor_download import TensorDownload
from moe_fragment.run_directory import CheckpointError, DamagedError
from moe_fragment.sync.state import OUTER, SERVED

_KINDS = (WEIGHT, OUTER, SERVED, "buffer", CHECKSUMS)
"""The tensors that `ConsolidatedModel` reads. The optimizer state, two thirds of a checkpoint, is not among them."""
_PATIENCE_S = 120.0
_ADVICE = "If the run is still uploading, repeat this command later; otherwise, resume the run."


@contextlib.contextmanager
def downloaded_run(address: str, beside: Path) -> Iterator[StoredRun]:
    """Provide the run at `address`, with a temporary directory on the file system of `beside`."""
    bucket = open_run(address)
    bucket.patience_s = _PATIENCE_S
    parent = next(path for path in beside.absolute().parents if path.is_dir())
    with tempfile.TemporaryDirectory(prefix=".download-", dir=parent) as temporary:
        mirror = Mirror(bucket, _is_needed, parent=Path(temporary))
        mirror.update()
        catalog = BucketLister(bucket).catalog(mirror.indexes)
        if not catalog.pieces and not catalog.damaged:
            raise CheckpointError(f"{bucket.address}: no checkpoint has been uploaded yet")
        try:
            yield StoredRun(mirror.directory, catalog, _ADVICE, lambda piece: _download(mirror, piece))
        except CheckpointError as error:
            raise CheckpointError(str(error).replace(str(mirror.directory), bucket.address)) from None


def _is_needed(name: str) -> bool:
    return not name.startswith(("launcher", "events.out.", "streams/", "chosen", "load"))


def _download(mirror: Mirror, piece: Piece) -> Path:
    directory = mirror.directory / piece.cluster / "checkpoints" / piece.path
    if directory.exists():  # an earlier plan has needed it too
        return directory
    description = f"downloading step {piece.step} of {piece.cluster}"
    try:
        entry = find_upload(mirror.bucket, piece)
        download = TensorDownload(
            mirror.bucket, piece.cluster, entry, directory, lambda key: key.partition("|")[0] in _KINDS
        )
        with tqdm(
            desc=description, total=download.size_bytes, unit="B", unit_scale=True, disable=None, leave=False
        ) as bar:
            for size_bytes in download.run():
                bar.update(size_bytes)
    except DamagedObjectError as error:
        raise DamagedError(str(error)) from None
    return directory
