"""Assigns every test to exactly one piece of the suite: `pytest --piece=NAME`.

`make test` runs the piece `default`. `make gate`, `make test-extended` and `make test-all` run the pieces that
`python -m tests.pieces SUITE` prints. A test is slow if it has the `slow` marker or `slow.toml` lists it. It is
extended if it has the `extended` marker, or if it is slow and `extended.toml` lists it.
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Collection
from pathlib import Path

DEFAULT = "default"
EXTENDED = "extended"
"""The piece of long campaigns, exhaustive tables and other tools' versions."""
REFERENCE = "reference"
ONLINE = {"resolve": "asks the package index", REFERENCE: "downloads the reference model"}
"""The pieces that need the network, and why. Each has a marker of the same name, and runs only on request."""
ENVIRONMENTS = ("lowest", "newest")
"""The pieces that repeat the default tests with other versions of the dependencies."""

_TABLE = tomllib.loads(Path(__file__).with_name("slow.toml").read_text(encoding="utf-8"))
SLOW: frozenset[str] = frozenset(_TABLE["modules"]) | {
    f"{module}::{name}" for module, names in _TABLE["tests"].items() for name in names
}
EXCEPTIONS = frozenset(
    f"{module}::{name}" for module, names in _TABLE["exceptions"].items() for name in names
)
_EXTENDED_TABLE = tomllib.loads(Path(__file__).with_name("extended.toml").read_text(encoding="utf-8"))
GATE_CASES: dict[str, list[str]] = {
    f"{module}::{name}": cases for module, tests in _EXTENDED_TABLE.items() for name, cases in tests.items()
}
"""The functions that `extended.toml` lists, each with the cases that stay in the gate."""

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
SUITES = {
    "gate": (DEFAULT, *PREFIXES),
    "extended": (EXTENDED, *ONLINE, *ENVIRONMENTS),
    "all": (*PIECES, *ENVIRONMENTS),
}


def is_listed_slow(node_id: str) -> bool:
    """Return whether `slow.toml` lists the test case, its function or its module, and makes no exception for it."""
    names = {node_id, node_id.partition("[")[0], node_id.partition("::")[0]}
    return bool(names & SLOW) and not names & EXCEPTIONS


def is_listed_extended(node_id: str) -> bool:
    """Return whether `extended.toml` lists the test's function, and does not keep this case in the gate."""
    function, _, case = node_id.partition("[")
    return function in GATE_CASES and case.removesuffix("]") not in GATE_CASES[function]


def find_piece(node_id: str, markers: Collection[str]) -> str:
    """Return the piece of a test, given the names of its markers."""
    for piece in (*ONLINE, EXTENDED):
        if piece in markers:
            return piece
    if "slow" not in markers:
        return DEFAULT
    return next(name for name, prefixes in PREFIXES.items() if node_id.startswith(prefixes))


def can_contain(module: str, piece: str | None) -> bool:
    """Return whether a module can have tests of the piece. Collecting all modules takes half a minute."""
    return piece not in PREFIXES or find_piece(module, ["slow"]) == piece


if __name__ == "__main__":
    sys.stdout.write(" ".join(SUITES[sys.argv[1] if sys.argv[1:] else "all"]) + "\n")
