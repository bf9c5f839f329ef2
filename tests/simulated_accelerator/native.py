"""Compiles and loads `csrc/`. A build is cached for each version of the sources and of torch."""

from __future__ import annotations

import ctypes
import functools
import hashlib
import os
import platform
import shlex
import shutil
import subprocess
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from filelock import FileLock

TORCH_RELEASES = ("2.16",)
"""The releases on which the simulator's own tests pass. It implements C++ interfaces that change between releases."""
_SOURCES = Path(__file__).with_name("csrc")
_FLAGS = ("-std=c++20", "-O0", "-shared", "-fPIC")


def unavailable_reason() -> str | None:
    """Return why the simulated accelerator cannot be built here, or None if it can."""
    installed = version("torch")
    if ".".join(installed.split(".")[:2]) not in TORCH_RELEASES:
        return f"the simulated accelerator supports torch {', '.join(TORCH_RELEASES)}, not {installed}"
    if not shutil.which(_compiler()[0]):
        return (
            f"the simulated accelerator needs a C++20 compiler, but {_compiler()[0]} is missing; install g++"
        )
    return None


def build() -> Path:
    """Return the path of the shared library. Of concurrent callers, one compiles it and the others wait."""
    digest = hashlib.sha256(repr((version("torch"), platform.machine(), _FLAGS)).encode())
    for source in sorted(_SOURCES.iterdir()):
        digest.update(source.read_bytes())
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "moe_fragment-tests")
    cache.mkdir(parents=True, exist_ok=True)
    path = cache / f"simulated_accelerator-{digest.hexdigest()[:16]}.so"
    with FileLock(path.with_suffix(".lock")):
        if not path.exists():
            unfinished = path.with_suffix(".partial")
            _compile(unfinished)
            unfinished.rename(path)
    return path


@functools.cache
def library() -> ctypes.CDLL:
    """Load the shared library. Import torch first, which loads the libraries that it links to."""
    return ctypes.CDLL(str(build()))


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CXX") or "c++")


def _compile(output: Path) -> None:
    torch = Path(find_spec("torch").origin).parent
    command = [*_compiler(), *_FLAGS, "-isystem", torch / "include", _SOURCES / "library.cpp", "-o", output]
    command += ["-L", torch / "lib", "-lc10", "-ltorch_cpu"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"the simulated accelerator does not compile:\n{result.stderr}")
