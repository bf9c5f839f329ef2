"""The shell commands that install the uploaded package on a job's machine."""

from __future__ import annotations

import shlex

from moe_fragment.launch.platforms.gpus import gpu_vendor
from moe_fragment.launch.platforms.job_request import JobRequest
from moe_fragment.launch.platforms.torch_build import select_torch_script, torch_requirement

HOME = "~/.moe-fragment"
"""The directory on each machine. SkyPilot does not quote the targets of file mounts, so they contain no user's text."""
PYTHON = "3.14"
"""Older GPUs and drivers need torch 2.14 or earlier, which has no build for Python 3.15."""
_INSTALL = 'uv pip install --python "$VIRTUAL_ENV"'
_RECENT_UV = "uv>=0.14"
"""The uv of a machine's image may not know all backends of torch."""


def install_script(request: JobRequest) -> str:
    """Return the commands that install `source.tar.gz` in `HOME` with its pinned dependencies, and activate it.

    One command installs the package and all extras, so a job never starts without the kernels that it asked for.
    """
    deployment = request.deployment
    cluster = request.cluster
    versions = request.versions
    assert versions is not None
    extras = deployment.extras
    if cluster.has_native_bf16:  # the Triton kernels are written for Ampere and later GPUs
        extras = [*extras, *deployment.kernel_extras]
    package = shlex.quote(f".[{','.join(extras)}]" if extras else ".")
    vendor = gpu_vendor(cluster)
    if vendor in ("NVIDIA", "AMD"):
        preparation = f"(cd {HOME}/source && {_INSTALL} {shlex.quote(_RECENT_UV)})\nhash -r\n"
        preparation += select_torch_script(vendor, versions.local_torch, versions.last_torch)
        torch = '"${torch[@]}"'
    else:
        preparation = ""
        torch = shlex.quote(torch_requirement(versions.local_torch, versions.last_torch))
    options = ["-c constraints.txt"]
    if (
        versions.replacements
    ):  # these may need other dependencies than the pinned ones, and uv keeps all the rest
        options.append(shlex.join(versions.replacements))
    installations = "".join(
        f"(cd {HOME}/source && DS_BUILD_OPS=0 {_INSTALL} {option} {torch} {package})\n" for option in options
    )
    return f"""\
export PATH="$HOME/.local/bin:$PATH" # uv is installed there
uv venv --allow-existing --seed --python {PYTHON} {HOME}/venv
source {HOME}/venv/bin/activate
rm -rf {HOME}/source
tar -xzf {HOME}/source.tar.gz -C {HOME}
{preparation}{installations}"""
