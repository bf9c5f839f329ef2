"""The shell commands that install the uploaded package on a job's machine."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from importlib import metadata

HOME = "~/.moe-fragment"
"""The directory on each machine. SkyPilot does not quote the targets of file mounts, so they contain no user's text."""
PYTHON = "3.11"


def install_script(extras: Sequence[str]) -> str:
    """Return the commands that install `source.tar.gz` in `HOME` with its pinned dependencies, and activate it."""
    package = f".[{','.join(extras)}]" if extras else "."
    requirements = shlex.join([torch_requirement(metadata.version("torch")), package])
    return f"""\
export PATH="$HOME/.local/bin:$PATH" # uv is installed there
uv venv --allow-existing --seed --python {PYTHON} {HOME}/venv
source {HOME}/venv/bin/activate
rm -rf {HOME}/source
tar -xzf {HOME}/source.tar.gz -C {HOME}
(cd {HOME}/source && DS_BUILD_OPS=0 uv pip install --python "$VIRTUAL_ENV" -c constraints.txt {requirements})
"""


def torch_requirement(version: str) -> str:
    """Return the requirement for the release of torch that is closest to the installed `version`.

    PyPI has no pre-releases such as NGC's `2.13.0a0`, and the release that a nightly build leads to may not exist yet.
    """
    public = version.partition("+")[0]
    if re.fullmatch(r"[\d.]+", public):
        return f"torch=={public}"
    major, minor = re.findall(r"\d+", public)[:2]
    return f"torch<{major}.{int(minor) + 1}"
