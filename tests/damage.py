"""File corruption for tests: call `damage(path, how)` with any key of `DAMAGES`."""

from __future__ import annotations

import pickle
import random
import re
from pathlib import Path

import numpy as np

_RAN = "something-ran"


class _Trap:
    """Creates a marker file when unpickled."""

    def __init__(self, mark: Path) -> None:
        self._mark = mark

    def __reduce__(self) -> tuple[object, ...]:
        return Path.touch, (self._mark,)


def _huge(path: Path, data: bytes) -> bytes:
    """Return data in the same format that declares sizes too large to allocate."""
    if path.suffix == ".safetensors":
        return (2**62).to_bytes(8, "little") + data[8:]
    if path.suffix == ".npy":
        head = repr({"descr": "<u2", "fortran_order": False, "shape": (10**15,)}).ljust(117).encode() + b"\n"
        return np.lib.format.magic(1, 0) + len(head).to_bytes(2, "little") + head
    return re.sub(rb'(?<!"version": )\d+', b"1000000000000000000", data)


DAMAGES = {
    "cut off": lambda path, data: data[: len(data) // 2],
    "empty": lambda path, data: b"",
    "noise": lambda path, data: random.Random(7).randbytes(len(data)),
    "zeros": lambda path, data: bytes(len(data)),  # typical after a power failure
    "another shape": lambda path, data: b'{"version": 1, "step": [{}], "files": 3, "records": [0]}\n',
    "a list": lambda path, data: b"[[1], null]\n",
    "nested": lambda path, data: b"[" * 100_000 + b"\n",
    "huge numbers": _huge,
    "pickle": lambda path, data: pickle.dumps(_Trap(path.parent / _RAN), protocol=2),
    "directory": None,
}


def damage(path: Path, how: str) -> None:
    """Corrupt a file in the way that `DAMAGES[how]` defines."""
    data, change = path.read_bytes(), DAMAGES[how]
    path.unlink()
    if change is None:
        path.mkdir()
    else:
        path.write_bytes(change(path, data))


def unpickle_markers(home: Path) -> list[Path]:
    """Return the marker files under `home`, which show that a corrupt file was unpickled."""
    return list(home.rglob(_RAN))
