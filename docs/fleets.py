"""The page of models and the smallest fleets that can fine-tune them, from the planner's memory estimate."""

from __future__ import annotations

from transformers import AutoConfig

from moe_fragment.models.shape import shape_of
from moe_fragment.planning import fleet_of
from moe_fragment.planning.architecture import to_transformers
from moe_fragment.planning.catalogue.models import models
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.quantization import smaller_variants
from moe_fragment.planning.search.recommend import fits_fleet
from moe_fragment.settings.model import LoraConfig, ModelConfig
from moe_fragment.topology import Topology
from moe_fragment.wire_formats.blocks import MXFP4

LORA_RANK = 8
SEQUENCE_LENGTH = 2048
MODELS = ("gpt-oss-20b", "Qwen3-30B-A3B", "Mixtral-8x7B", "gpt-oss-120b", "Qwen3-235B-A22B", "DeepSeek-V3")
MEMORIES = ("16 GB", "24 GB", "48 GB", "80 GB")
FLEETS = ((1, 1), *((2, 2**power) for power in range(6)))
"""The sites and GPUs per site to try."""
HEAD = f"""# Models and smallest fleets (predicted)

**These fleets are predicted by the estimate of `launch --dry-run`. None has been run on GPUs.** The estimate is
[checked on a simulated accelerator](../../benchmarks/planner.md#device-memory).

Each cell gives sites x GPUs per site: one GPU, or else two directly connected sites with a power of two each. A dash
means more than 2 x {FLEETS[-1][1]}. The run trains LoRA of rank {LORA_RANK} on attention and experts in bf16, with
{SEQUENCE_LENGTH:,} tokens per micro-batch and the optimizer on the GPUs. It may fill 90 % of their memory.

The smallest fleet often needs a cross-cluster pipeline, and has no room for failover.
[`init`](../../how-to/init.md) plans for your own data and machines; its default rank of 16 needs more memory.
It also tries optimizer offloading, which can fit a smaller fleet.

"""


def lora_job(name: str) -> Job:
    """Return the table's fine-tuning job for a model of the catalogue, without quantization."""
    family, fields = to_transformers(models()[name].shape)
    settings = ModelConfig(pretrained=name, lora=LoraConfig(r=LORA_RANK))
    return Job(
        model=shape_of(AutoConfig.for_model(family, **fields), settings),
        sequence_length=SEQUENCE_LENGTH,
        batch=64,
        is_pretrained=True,
        published_format=MXFP4 if family == "gpt_oss" else None,
    )


def smallest_fleet(job: Job, memory: str) -> str:
    """Return the table's cell for GPUs with this much memory."""
    for sites, gpus in FLEETS:
        cluster = {"processes": gpus, "accelerator": "h100", "memory": memory}
        clusters = [{"name": f"site{index}", **cluster} for index in range(sites)]
        links = [{"between": "all", "bandwidth": "1 Gbit/s", "rtt": "20 ms"}] if sites > 1 else []
        fleet, _ = fleet_of(Topology.from_dict({"clusters": clusters, "links": links}), dtype="bf16")
        if fits_fleet(job, fleet):
            return f"{sites} x {gpus}"
    return "-"


def page() -> str:
    """Return the page as Markdown."""
    rows = [["Model", "Parameters", "`model.expert_quantization`", *MEMORIES]]
    rows.append(["---"] * len(rows[0]))
    for name in MODELS:
        job = lora_job(name)
        parameters = f"{count(models()[name].shape).total / 1e9:.0f}B"
        for variant in (job, *smaller_variants(job)):
            cells = [smallest_fleet(variant, memory) for memory in MEMORIES]
            rows.append([name, parameters, f"`{variant.expert_quantization or 'none'}`", *cells])
    return HEAD + "".join(f"| {' | '.join(row)} |\n" for row in rows)
