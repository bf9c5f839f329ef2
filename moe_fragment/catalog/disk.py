"""Lists the pieces in a cluster's run directory."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from moe_fragment.catalog.first_saves import read_first_saves
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.manifests import IDENTITY, describe_manifest
from moe_fragment.catalog.pieces import Kind, Listing, Piece
from moe_fragment.run_directory import MANIFEST, CheckpointError, DamagedError, checkpoint_path, read_manifest

BACKUPS = "copies"
HANDOVERS = "handover"
SET_ASIDE = "set_aside"
DAMAGED = ".damaged"
"""The suffix of a checkpoint that was set aside because it failed verification."""
_IDENTITY_FILE = "identity.json"
_NAME = re.compile(r"step-(\d{8,})(-[0-9a-f]+)?(\.replaced|\.damaged)?")


def list_directory(directory: Path, host: str | None = None) -> Listing:
    """List a cluster's run directory, which need not exist. `host` is the cluster that reads it, by default its owner.

    Manifests and file sizes are checked, but the data is not.

    Raises:
        CheckpointError: a checkpoint has a format version that this package cannot read.
    """
    host = host or directory.name
    pieces = [*list_folder(directory / "checkpoints", Kind.DISK, directory.name, host)]
    pieces += list_folder(directory / SET_ASIDE, Kind.DISK, directory.name, host)
    for folder, kind in ((BACKUPS, Kind.BACKUP), (HANDOVERS, Kind.HANDOVER)):
        for owner in sorted((directory / folder).glob("*/")):
            pieces += list_folder(owner / "checkpoints", kind, owner.name, host)
    return Listing(
        cluster=directory.name,
        location=str(directory),
        pieces=tuple(pieces),
        identity=read_identity(directory),
        first_saves=read_first_saves(directory),
    )


def read_identity(directory: Path) -> Identity | None:
    """Return the last start that used a cluster's run directory, or None if that is not recorded."""
    try:
        identity = IDENTITY.validate_json((directory / _IDENTITY_FILE).read_bytes())
    except OSError, ValueError:  # every manifest has the identity too
        return None
    return identity if identity.run else None


def write_identity(directory: Path, identity: Identity) -> None:
    """Record a start atomically."""
    partial = directory / f".{_IDENTITY_FILE}.partial"
    with partial.open("wb") as file:
        file.write(IDENTITY.dump_json(identity))
        file.flush()
        os.fsync(file.fileno())
    partial.replace(directory / _IDENTITY_FILE)


def list_folder(folder: Path, kind: Kind, cluster: str, host: str) -> Iterator[Piece]:
    """Yield the pieces of `cluster` in one folder of a run directory."""
    for path in sorted(folder.glob("step-*")):
        if (name := _NAME.fullmatch(path.name)) is None:
            continue
        is_set_aside = path != checkpoint_path(folder.parent, int(name[1]))
        piece = Piece(
            cluster=cluster,
            step=int(name[1]),
            kind=kind,
            host=host,
            path=str(path),
            is_set_aside=is_set_aside,
        )
        try:
            piece = _read(piece)
        except DamagedError as error:
            piece = replace(piece, damage=error.damage)
        except CheckpointError:
            if (path / MANIFEST).is_file():
                raise
        if (path / MANIFEST).is_file() and (
            piece.digest or piece.damage
        ):  # a deletion begins with the manifest
            yield piece


def _read(piece: Piece) -> Piece:
    path = Path(piece.path)
    fields, digest = read_manifest(path)
    contents = describe_manifest(fields, path / MANIFEST)
    if contents.step != piece.step:
        raise DamagedError(
            f"{path / MANIFEST}: records step {contents.step}, but the directory is named for another step"
        )
    piece = replace(piece, **vars(contents), digest=digest)
    if path.suffix == DAMAGED:
        return replace(piece, damage=f"{path}: failed verification at an earlier start")
    try:
        for file in fields["files"]:
            size_bytes = (path / file["name"]).stat().st_size
            if size_bytes != file["bytes"]:
                damage = f"{path / file['name']}: the file has {size_bytes} bytes, expected {file['bytes']}"
                return replace(piece, damage=damage)
        return replace(piece, saved_at=(path / MANIFEST).stat().st_mtime)
    except FileNotFoundError as error:
        return replace(piece, damage=f"{error.filename}: missing from the checkpoint")
    except OSError as error:
        return replace(piece, damage=f"{error.filename}: cannot be read ({error.strerror})")
    except KeyError, TypeError, ValueError:
        return replace(piece, damage=f"{path / MANIFEST}: its list of files is damaged")
