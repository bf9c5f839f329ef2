"""The package versions that all clusters of a fleet must share."""

from __future__ import annotations

COMPARED_PACKAGES = ("moe_fragment", "torch", "transformers", "deepspeed")


def compared_version(package: str, version: str) -> str:
    """Return the part of an installed `version` that must be equal on all clusters.

    Builds for other devices, such as `+cpu`, count as the same version. So do the patch releases and pre-releases of
    one minor release of torch: they change kernels, as another GPU does. A minor release may also change optimizers,
    samplers and random numbers, and under gradient all-reduce nothing would stop replicas that drift apart. A patch
    release of transformers may change what a model computes, and DeepSpeed adds features in its patch releases.
    """
    public = version.partition("+")[0]
    return ".".join(public.split(".")[:2]) if package == "torch" else public
