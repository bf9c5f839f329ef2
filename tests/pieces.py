"""Assigns every test to exactly one piece of the suite: `pytest --piece=NAME`.

`make test` runs the piece `default`. `make test-all` runs every piece that `python -m tests.pieces` prints.
A test is slow if it has the `slow` marker or `slow.toml` lists it.
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Collection
from pathlib import Path

DEFAULT = "default"
EXTENDED = "extended"
"""The piece of long campaigns and exhaustive tables, which have the marker of the same name."""
REFERENCE = "reference"
ONLINE = {"resolve": "asks the package index", REFERENCE: "downloads the reference model"}
"""The pieces that need the network, and why. Each has a marker of the same name, and runs only on request."""
ENVIRONMENTS = ("lowest", "newest")
"""The pieces of `make test-all` that repeat the default tests with other versions of the dependencies."""

_TABLE = tomllib.loads(Path(__file__).with_name("slow.toml").read_text(encoding="utf-8"))
SLOW: frozenset[str] = frozenset(_TABLE["modules"]) | {
    f"{module}::{name}" for module, names in _TABLE["tests"].items() for name in names
}
EXCEPTIONS = frozenset(
    f"{module}::{name}" for module, names in _TABLE["exceptions"].items() for name in names
)

PREFIXES = {
    "parity": ("tests/fleet/parity/",),
    "sync": ("tests/fleet/sync/",),
    "recovery": ("tests/fleet/recovery/",),
    "launch": ("tests/fleet/launch/",),
    "accelerator": ("tests/fleet/accelerator/",),
    "fleet": ("tests/fleet/",),
    "notebooks": ("tests/notebooks/", "tests/viz/"),
    "unit": ("",),
}
"""A slow test belongs to the first piece with a prefix of its path. The last prefix matches every path."""
PIECES = (DEFAULT, *PREFIXES, EXTENDED, *ONLINE)


def is_listed_slow(node_id: str) -> bool:
    """Return whether `slow.toml` lists the test case, its function or its module, and makes no exception for it."""
    names = {node_id, node_id.partition("[")[0], node_id.partition("::")[0]}
    return bool(names & SLOW) and not names & EXCEPTIONS


def find_piece(node_id: str, markers: Collection[str]) -> str:
    """Return the piece of a test, given the names of its markers."""
    for piece in (*ONLINE, EXTENDED):
        if piece in markers:
            return piece
    if "slow" not in markers:
        return DEFAULT
    return next(name for name, prefixes in PREFIXES.items() if node_id.startswith(prefixes))


if __name__ == "__main__":
    sys.stdout.write(" ".join(PIECES + ENVIRONMENTS) + "\n")
