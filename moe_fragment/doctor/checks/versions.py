"""Whether the packages are those that this one was made for."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import metadata

from moe_fragment.doctor.context import Subject
from moe_fragment.doctor.finding import MORE_TIME, Finding, error, skipped, unknown, warning
from moe_fragment.doctor.registry import check

_WATCHED = ("torch", "deepspeed", "transformers", "datasets", "safetensors", "tokenizers")
"""Whose insides ranks use, or whose files they read."""


@check(quick=True)
def versions(_subject: Subject) -> Iterator[Finding]:
    """Each within its range."""
    try:
        ranges = metadata.requires("moe_fragment") or []
    except metadata.PackageNotFoundError:
        yield unknown(
            "moe_fragment is not installed, so that nothing says which versions it needs",
            "in its source directory, run: pip install -e .",
        )
        return
    for line in ranges:
        name, bounds = re.fullmatch(r"([\w.-]+)\s*([^;]*).*", line, flags=re.DOTALL).groups()  # type: ignore[union-attr]
        if name not in _WATCHED or "extra ==" in line:
            continue
        cure = f"pip install '{name}{bounds.strip()}'"
        try:
            version = metadata.version(name)
        except metadata.PackageNotFoundError:
            yield error(f"{name} is not installed", cure)
            continue
        if not _is_within(version, bounds):
            yield warning(
                f"{name} {version} is not among the versions that moe_fragment was made for ({bounds.strip()}), and "
                f"ranks use what may have changed",
                cure,
            )


@check()
def trainer(subject: Subject) -> Iterator[Finding]:
    """Whether ranks can import what they are made of: names that DeepSpeed and transformers keep to themselves too."""
    told = subject.told("trainer")
    if told is None:
        yield skipped(
            "importing torch, transformers and DeepSpeed has not ended in time; a first import after a start of the "
            "machine, or from a network drive, may take a minute",
            MORE_TIME,
        )
    elif told["refused"]:
        yield error(
            f"ranks cannot start: {told['refused']}",
            "install moe_fragment anew, which brings what it needs; `pip check` names packages that do not fit",
        )


def _is_within(version: str, bounds: str) -> bool:
    """Whether a version satisfies all `>=` and `<` in a requirement."""
    own = _numbers(version.partition("+")[0])
    lower = all(own >= _numbers(bound) for bound in re.findall(r">=\s*([\d.]+)", bounds))
    return lower and all(own < _numbers(bound) for bound in re.findall(r"<\s*([\d.]+)", bounds))


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:3])
