"""Select the release and the build of torch that a job's machine installs.

PyPI's build is for CUDA 13, on x86-64 and ARM. It supports compute capability 7.5 and later, and needs driver 580.
Other builds come from PyTorch's own indexes, which uv calls backends. The architectures of each are listed in PyTorch's
`RELEASE.md`, and in `torch.cuda.PYTORCH_RELEASES_CODE_CC`.
"""

from __future__ import annotations

import re
import shlex

from moe_fragment.launch.platforms.gpus import gpu_vendor, may_be_blackwell
from moe_fragment.topology import Cluster

Release = tuple[int, int]
"""The major and minor version."""

_ROCM = ("rocm7.2", (2, 14))
"""A backend, and the last release of torch that is known to be built for it."""
_CUDA_12 = ("cu126", (2, 14))
"""For compute capabilities from 5.0 to 9.0."""
_CUDA_12_BLACKWELL = ("cu128", (2, 11))
_CUDA_13_DRIVER = 580
_CUDA_13_CAPABILITY = 75
_BLACKWELL_CAPABILITY = 100


def release_of(version: str) -> Release:
    """Return the release that `version` belongs to."""
    major, minor = map(int, re.findall(r"\d+", version)[:2])
    return major, minor


def last_release(cluster: Cluster) -> Release | None:
    """Return the newest release that has a build for the cluster's GPUs with any driver, or None without a limit."""
    vendor = gpu_vendor(cluster)
    if vendor not in ("NVIDIA", "AMD"):
        return None
    _, last = _ROCM if vendor == "AMD" else _CUDA_12_BLACKWELL if may_be_blackwell(cluster) else _CUDA_12
    return last


def torch_requirement(version: str, last: Release | None) -> str:
    """Return the requirement for the release closest to the installed `version`, but not after the release `last`.

    PyPI has no pre-releases such as NGC's `2.13.0a0`, and the release that a nightly build leads to may not exist yet.
    """
    public = version.partition("+")[0]
    major, minor = release_of(version)
    if last is not None and (major, minor) > last:
        return f"torch<{last[0]}.{last[1] + 1}"
    if re.fullmatch(r"[\d.]+", public):
        return f"torch=={public}"
    return f"torch<{major}.{minor + 1}"


def select_torch_script(vendor: str, version: str, last: Release | None) -> str:
    """Return the bash commands that set the array `torch` to uv's arguments for the GPUs of `vendor`.

    For NVIDIA, the machine selects the build, because its driver is unknown before it is rented. Its oldest GPU counts.
    No build is of a release after `last`.
    """

    def select(backend: str, last_built: Release) -> str:
        requirement = torch_requirement(version, min(last_built, last or last_built))
        return f"torch=(--torch-backend {backend} {shlex.quote(requirement)})"

    if vendor == "AMD":
        return f"{select(*_ROCM)}\n"
    return f"""\
torch=({shlex.quote(torch_requirement(version, last))})
gpu=$(nvidia-smi --query-gpu=compute_cap,driver_version --format=csv,noheader | sort -n | head -n 1) || true
if [[ $gpu =~ ^([0-9]+)\\.([0-9]),\\ ([0-9]+) ]]; then
  capability=${{BASH_REMATCH[1]}}${{BASH_REMATCH[2]}}
  driver=${{BASH_REMATCH[3]}}
  if ((driver < {_CUDA_13_DRIVER} && capability >= {_BLACKWELL_CAPABILITY})); then
    {select(*_CUDA_12_BLACKWELL)}
  elif ((driver < {_CUDA_13_DRIVER} || capability < {_CUDA_13_CAPABILITY})); then
    {select(*_CUDA_12)}
  fi
fi
echo "moe-fragment: installing ${{torch[*]}} for compute capability and driver ${{gpu:-unknown}}" >&2
"""
