"""Check that the installed dependencies have supported versions and can be imported."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import metadata

from moe_fragment.doctor.context import CheckContext
from moe_fragment.doctor.finding import MORE_TIME, Finding, error, skipped, unknown, warning
from moe_fragment.doctor.registry import check

_WATCHED = ("torch", "deepspeed", "transformers", "datasets", "safetensors", "tokenizers")
"""Dependencies whose versions matter because ranks use their internals or file formats."""


@check(quick=True)
def versions(_context: CheckContext) -> Iterator[Finding]:
    """Check that each key dependency is installed in a version that moe_fragment supports."""
    try:
        ranges = metadata.requires("moe_fragment") or []
    except metadata.PackageNotFoundError:
        yield unknown(
            "moe_fragment is not installed, so its required versions are unknown",
            "in its source directory, run: pip install -e .",
        )
        return
    for line in ranges:
        name, bounds = re.fullmatch(r"([\w.-]+)\s*([^;]*).*", line, flags=re.DOTALL).groups()  # type: ignore[union-attr]
        if name not in _WATCHED or "extra ==" in line:
            continue
        fix = f"pip install '{name}{bounds.strip()}'"
        try:
            version = metadata.version(name)
        except metadata.PackageNotFoundError:
            yield error(f"{name} is not installed", fix)
            continue
        if not _is_within(version, bounds):
            yield warning(
                f"{name} {version} is outside the supported range ({bounds.strip()}), and internals that moe_fragment "
                "uses may have changed",
                fix,
            )


@check()
def trainer(context: CheckContext) -> Iterator[Finding]:
    """Check that the training code can be imported, along with the private DeepSpeed and transformers APIs it uses."""
    probed = context.probe("trainer")
    if probed is None:
        yield skipped(
            "importing torch, transformers and DeepSpeed timed out; the first import after a reboot, or from a "
            "network drive, may take a minute",
            MORE_TIME,
        )
    elif probed["refused"]:
        yield error(
            f"ranks cannot start: {probed['refused']}",
            "reinstall moe_fragment with its dependencies; `pip check` lists conflicting packages",
        )


def _is_within(version: str, bounds: str) -> bool:
    """Return whether a version satisfies all `>=` and `<` bounds of a requirement."""
    installed = _numbers(version.partition("+")[0])
    lower = all(installed >= _numbers(bound) for bound in re.findall(r">=\s*([\d.]+)", bounds))
    return lower and all(installed < _numbers(bound) for bound in re.findall(r"<\s*([\d.]+)", bounds))


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:3])
