"""Streams a checkpoint from one cluster to another.

The data travels between rank 0 of the two clusters. The rest of the fleet waits until the transfer ends.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import torch
from safetensors import SafetensorError

from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, split_chunks
from moe_fragment.schema import ConfigError

EXPECTED_ERRORS = (ConfigError, FleetError, OSError, ValueError, SafetensorError)
_TRANSFER_ERROR_PREFIX = "the transfer to"


def transfer(
    fabric: Fabric, donor: int, receiver: int, files: Iterator[bytes] | None, inbox: Inbox | None
) -> str | None:
    """Send checkpoint files from cluster `donor` to cluster `receiver`. Return an error message, or None on success.

    The donor's rank 0 supplies the contents in `files`. The receiver's rank 0 writes them to disk through `inbox`.

    Every rank of the fleet must call this function. A cluster's ranks synchronize after each file, so that the idle
    ranks do not time out.
    """
    more = True
    while more:
        status: tuple[bool, str | None] = (False, None)
        if fabric.local_rank == 0:
            status = _transfer_file(fabric, receiver, donor, files, inbox)
        more, error = fabric.cluster_gather(status)[0]
    if inbox is not None:
        inbox.close()
    return error


def root_cause(errors: Mapping[int, str | None]) -> tuple[int, str] | None:
    """Pick the error that caused a checkpoint transfer to fail.

    A failure on one cluster makes the other clusters report a generic transfer error, so any other error is preferred.
    Return (cluster index, message), or None if no cluster has an error.
    """
    failures = [(cluster, error) for cluster, error in errors.items() if error]
    return min(failures, key=lambda row: row[1].startswith(_TRANSFER_ERROR_PREFIX)) if failures else None


def _transfer_file(
    fabric: Fabric, receiver: int, donor: int, files: Iterator[bytes] | None, inbox: Inbox | None
) -> tuple[bool, str | None]:
    """Send the next file of `files` from cluster `donor` to cluster `receiver`.

    Return (True, None) if a file was sent, (False, None) if no file was left, and (False, message) on an error.
    """
    cause: list[str] = []

    def stream(rail: Rail, cluster: int, clusters: int) -> bool:
        try:
            chunks = split_chunks(next(files, b"")) if files is not None else None
            return _stream_file(rail, clusters, receiver, donor, chunks, inbox)
        except EXPECTED_ERRORS as error:
            cause.append(str(error))
            raise ExchangeError(str(error)) from None  # closes the rail, which unblocks the peers

    arrived, more = fabric.collective(stream).wait()
    if arrived:
        return bool(more), None
    if cause:
        return False, cause[0]
    return (
        False,
        f"{_TRANSFER_ERROR_PREFIX} {fabric.names[receiver]} failed: {fabric.failure}; restart it",
    )


def _stream_file(
    rail: Rail,
    clusters: int,
    receiver: int,
    donor: int,
    chunks: Iterator[torch.Tensor] | None,
    inbox: Inbox | None,
) -> bool:
    """Send one file in chunks from cluster `donor` to cluster `receiver`.

    Each chunk is sent in a collective that all clusters must call. An empty chunk ends the file. The uninvolved
    clusters receive only the first byte of each chunk, which is enough to detect the end.

    Return False if the file was empty, which is the donor's signal that no files are left.
    """
    empty = torch.empty(0, dtype=torch.uint8)
    has_data = False
    while True:
        if chunks is not None:
            chunk = next(chunks)
            parts = [chunk if peer == receiver else chunk[:1] for peer in range(clusters)]
            rail.exchange("heal", parts, "heal", source=())
        else:
            chunk = rail.exchange("heal", [empty] * clusters, "heal", to=(), source=(donor,))[donor]
        if inbox is not None:
            inbox.take(chunk)
        if not chunk.numel():
            return has_data
        has_data = True
