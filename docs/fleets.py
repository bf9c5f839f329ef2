"""The page of models and the smallest fleets that can fine-tune them, from the planner's memory estimate."""

from __future__ import annotations

from typing import Literal

from transformers import AutoConfig

from moe_fragment.models.shape import shape_of
from moe_fragment.planning import fleet_of
from moe_fragment.planning.architecture import to_transformers
from moe_fragment.planning.catalogue import accelerators
from moe_fragment.planning.catalogue.models import models
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.quantization import smaller_variants
from moe_fragment.planning.search.recommend import fits_fleet
from moe_fragment.settings.model import LoraConfig, ModelConfig
from moe_fragment.topology import Topology
from moe_fragment.units import exact_size
from moe_fragment.wire_formats.blocks import MXFP4

LORA_RANK = 8
SEQUENCE_LENGTH = 2048
MODELS = ("gpt-oss-20b", "Qwen3-30B-A3B", "Mixtral-8x7B", "gpt-oss-120b", "Qwen3-235B-A22B", "DeepSeek-V3")
GPUS = {
    "T4, fp32 (16 GB)": "T4",
    "RTX 4080 (16 GB)": "RTX-4080",
    "RTX 4090 (24 GB)": "RTX-4090",
    "L40S (48 GB)": "L40S",
    "H100 (80 GB)": "H100-SXM-80",
}
"""The catalogue's name for each column."""
FLEETS = ((1, 1), *((2, 2**power) for power in range(6)))
"""The sites and GPUs per site to try."""
HEAD = f"""# Models and smallest fleets (predicted)

**These fleets are predicted by the estimate of `launch --dry-run`. None has been run on GPUs.** The estimate is
[checked on a simulated accelerator](../../benchmarks/planner.md#device-memory).

Each cell gives sites x GPUs per site: one GPU, or else two directly connected sites with a power of two each. A dash
means more than 2 x {FLEETS[-1][1]}. The run trains LoRA of rank {LORA_RANK} on attention and experts, with
{SEQUENCE_LENGTH:,} tokens per micro-batch and the optimizer on the GPUs. It may fill 90 % of the memory that CUDA
reports. T4 and V100 GPUs have no bf16, so they train in fp32 and need more memory; the other columns assume bf16.

The smallest fleet often needs a cross-cluster pipeline, and has no room for failover.
[`init`](../../how-to/init.md) plans for your own data and machines; it chooses rank 4 or 2 for these models.
It also tries optimizer offloading, which can fit a smaller fleet.

"""


def lora_job(name: str, dtype: Literal["bf16", "fp32"] = "bf16") -> Job:
    """Return the table's fine-tuning job for a model of the catalogue, without quantization."""
    family, fields = to_transformers(models()[name].shape)
    settings = ModelConfig(pretrained=name, lora=LoraConfig(r=LORA_RANK))
    return Job(
        model=shape_of(AutoConfig.for_model(family, **fields, dtype="bfloat16"), settings, dtype),
        dtype=dtype,
        sequence_length=SEQUENCE_LENGTH,
        batch=64,
        is_pretrained=True,
        published_format=MXFP4 if family == "gpt_oss" else None,
    )


def smallest_fleet(job: Job, gpu: str) -> str:
    """Return the table's cell for a GPU of the catalogue."""
    for sites, gpus in FLEETS:
        # Only the memory matters, and the planner knows no fp32 speeds.
        cluster = {"processes": gpus, "accelerator": "h100", "memory": exact_size(accelerators()[gpu].memory)}
        clusters = [{"name": f"site{index}", **cluster} for index in range(sites)]
        links = [{"between": "all", "bandwidth": "1 Gbit/s", "rtt": "20 ms"}] if sites > 1 else []
        fleet, _ = fleet_of(Topology.from_dict({"clusters": clusters, "links": links}), dtype="bf16")
        if fits_fleet(job, fleet):
            return f"{sites} x {gpus}"
    return "-"


def page() -> str:
    """Return the page as Markdown."""
    rows = [["Model", "Parameters", "`model.expert_quantization`", *GPUS]]
    rows.append(["---"] * len(rows[0]))
    for name in MODELS:
        job = lora_job(name)
        fp32_job = lora_job(name, "fp32")
        parameters = f"{count(models()[name].shape).total / 1e9:.0f}B"
        for variant in (job, *smaller_variants(job)):
            in_fp32 = fp32_job.model_copy(update={"expert_quantization": variant.expert_quantization})
            cells = [
                smallest_fleet(in_fp32 if accelerators()[gpu].lacks else variant, gpu)
                for gpu in GPUS.values()
            ]
            rows.append([name, parameters, f"`{variant.expert_quantization or 'none'}`", *cells])
    return HEAD + "".join(f"| {' | '.join(row)} |\n" for row in rows)
