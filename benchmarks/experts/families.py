"""Every mixture-of-experts family of the installed transformers, spread over two clusters: does it compute the same?

A model of each family, small in everything, runs whole and then in fragments, a cluster to a thread, on the same text.
Compared are logits, loss (the family's own balance loss included) and the gradient of every parameter.

Legend: B sequences, S tokens, V vocabulary.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import torch
from transformers import CONFIG_MAPPING, AutoModelForCausalLM
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from benchmarks import fleet
from moe_fragment import fragment, place_experts
from moe_fragment.backends.deepspeed.pipeline.stages import copy_layer, pipeline_layers
from moe_fragment.backends.deepspeed.pipeline.stages import run as run_stage
from moe_fragment.fabric import Fabric
from moe_fragment.fabric.threads import in_threads
from moe_fragment.models.fragment import placeable_layers
from moe_fragment.models.load_balancing import balance_of
from moe_fragment.models.loss import Batch, micro_batch_losses
from moe_fragment.topology import Topology
from moe_fragment.train.model_builder import outline

CLUSTERS = ("ada", "bob")
TOLERANCE = 1e-5
"""Largest relative difference of logits and gradients that passes, in fp32; a family that is not spread right is off by
a tenth or more."""
TOPOLOGY = {
    "clusters": [{"name": name, "processes": 1} for name in CLUSTERS],
    "links": [{"between": list(CLUSTERS), "bandwidth": "1 Gbit/s", "rtt": "1 ms"}],
}
SMALL: dict[str, Any] = {
    "vocab_size": 64,
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "intermediate_size": 40,
    "moe_intermediate_size": 24,
    "shared_expert_intermediate_size": 24,
    "shared_intermediate_size": 24,
    "num_experts": 8,
    "n_routed_experts": 8,
    "num_local_experts": 8,
    "moe_num_experts": 8,
    "num_experts_per_tok": 2,
    "num_experts_per_token": 2,
    "moe_topk": 2,
    "moe_k": 2,
    "first_k_dense_replace": 0,
    "n_group": 1,
    "topk_group": 1,
    "num_expert_group": 1,
    "q_lora_rank": 16,
    "kv_lora_rank": 16,
    "qk_rope_head_dim": 8,
    "qk_nope_head_dim": 8,
    "v_head_dim": 8,
    "max_position_embeddings": 64,
    "pad_token_id": None,
    "bos_token_id": None,
    "eos_token_id": None,
}
"""Fields of configurations, whatever a family calls them."""
SPECIAL: dict[str, dict[str, Any]] = {
    "beam": {"mlp_layer_types": ["sparse", "sparse"]},
    "deepseek_v4": {"mlp_layer_types": ["hash_moe", "moe"]},
    "doge": {"is_moe": True},
    "flint": {"mlp_only_layers": []},
    "gemma4_text": {"enable_moe_block": True, "top_k_experts": 2},
    "dots1": {"n_shared_experts": 1},
    "granitemoehybrid": {"mamba_n_heads": 4},
    "kolibri1_1": {"head_dim": 16, "index_num_heads": 1, "mlp_only_layers": []},
    "lfm2_moe": {"layer_types": ["full_attention", "conv"], "num_dense_layers": 0},
    "longcat_flash": {
        "num_layers": 2,
        "expert_ffn_hidden_size": 24,
        "ffn_hidden_size": 40,
        "zero_expert_num": 4,
    },
    "zaya": {"num_experts_per_tok": 1},
}
"""What single families need besides."""
BETWEEN = {
    "num_hidden_layers": 4,
    "num_layers": 4,
    "sliding_window": 4,
    "use_sliding_window": True,
    "max_window_layers": 2,
    "attention_chunk_size": 4,
    "embedding_multiplier": 3.0,
    "logits_scaling": 2.0,
    "logit_scale": 0.5,
    "final_logit_softcapping": 1.0,
}
"""Fields that a stage of a pipeline could get wrong."""


@dataclass(frozen=True)
class Result:
    """What the comparison found for one family."""

    family: str
    architecture: str = ""
    balance: str = ""
    """See `balance_of`."""
    logits: float = 0.0
    """Largest difference, relative to the largest logit."""
    gradients: float = 0.0
    """Largest difference of a parameter's, relative to its norm."""
    refused: str = ""
    """Why it cannot be trained, if so."""
    staged: float | None = None
    """See `in_stages`."""

    @property
    def equal(self) -> bool:
        """Whether fragments compute what the whole does."""
        return not self.refused and max(self.logits, self.gradients, self.staged or 0.0) < TOLERANCE


def families() -> list[str]:
    """Model types of causal language models whose configuration speaks of experts; of some it is their text model's."""
    speaking = (
        name for name in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES if _speaks_of_experts(CONFIG_MAPPING[name])
    )
    return sorted({_text_type(name) for name in speaking} - {"moe_fragment"})


def _text_type(family: str) -> str:
    with contextlib.suppress(Exception):  # no defaults that go together
        return str(CONFIG_MAPPING[family]().get_text_config(decoder=True).model_type)
    return family


def _speaks_of_experts(family: Any) -> bool:
    try:
        return "expert" in str(family().to_dict())
    except Exception:  # no defaults that go together
        return "expert" in str(inspect.signature(family))


def small(family: str, **options: Any) -> Any:
    """A configuration of a family in which everything is small."""
    known = inspect.signature(CONFIG_MAPPING[family]).parameters
    fields = {name: value for name, value in SMALL.items() if name in known}
    if "kv_lora_rank" in known:  # latent attention, which has no groups
        fields["num_key_value_heads"] = fields["num_attention_heads"]
    return CONFIG_MAPPING[family](**{**fields, **SPECIAL.get(family, {}), **options})


def compare(family: str) -> Result:
    """Build a small model of a family, whole and in fragments, and run both."""
    configuration = small(family)
    try:
        layers = placeable_layers(outline(configuration, "eager"))
    except ValueError as error:
        return Result(family, refused=str(error))
    torch.manual_seed(0)
    whole = AutoModelForCausalLM.from_config(configuration, dtype=torch.float32, attn_implementation="eager")
    whole.eval()  # some families route at random while they train
    with torch.no_grad():
        for parameter in whole.parameters():  # routing is then far from uniform
            parameter.add_(0.05 * torch.randn_like(parameter))
    tokens = torch.randint(0, SMALL["vocab_size"], (len(CLUSTERS), 1, 13))
    batches = [Batch.of(own, 0) for own in tokens]
    placement = place_experts(
        CLUSTERS, num_experts=layers[0].module.num_experts, layers=[layer.index for layer in layers]
    )
    parts = [copy.deepcopy(whole) for _ in CLUSTERS]

    def run_part(fabric: Fabric) -> torch.Tensor:
        return run(fragment(parts[fabric.cluster], placement, fabric), [batches[fabric.cluster]])

    expected_BSV = run(whole, batches)
    found_BSV = torch.cat(list(in_threads(Topology.from_dict(TOPOLOGY), run_part).values()))
    return Result(
        family,
        type(whole).__name__,
        balance_of(whole) or "",
        float((found_BSV - expected_BSV).abs().max() / expected_BSV.abs().max()),
        float(
            torch.tensor(list(distances(whole, parts))).max()
        ),  # unlike Python's, not a number if any is not
        staged=in_stages(family),
    )


def in_stages(family: str) -> float | None:
    """Largest difference of logits, relative to the largest, where a model of four layers runs in stages of one; None
    if it cannot be cut. What families do between layers is set to something that shows.
    """
    known = inspect.signature(CONFIG_MAPPING[family]).parameters
    fields = {
        name: value * 2 for name, value in SPECIAL.get(family, {}).items() if name.endswith("layer_types")
    }
    fields |= {name: value for name, value in BETWEEN.items() if name in known}
    if family == "qwen4_exp_text":  # whose fourth layer would be of a kind that has no defaults
        fields["num_hidden_layers"] = 3
    torch.manual_seed(0)
    configuration = small(family, **fields)
    whole = AutoModelForCausalLM.from_config(
        configuration, dtype=torch.float32, attn_implementation="eager"
    ).eval()
    try:
        count = len(pipeline_layers(whole))
    except ValueError:
        return None
    hidden = tokens = torch.randint(0, SMALL["vocab_size"], (2, 13))
    with torch.no_grad():
        for parameter in whole.parameters():
            parameter.add_(0.05 * torch.randn_like(parameter))
        expected_BSV = whole(input_ids=tokens, use_cache=False).logits
        for index in range(count):
            hidden, _ = run_stage(*copy_layer(whole, index), hidden)
    return float((hidden - expected_BSV).abs().max() / expected_BSV.abs().max())


def run(model: Any, batches: Sequence[Batch]) -> torch.Tensor:
    """Logits [B, S, V] of batches; the gradients of their losses stay in the parameters."""
    for batch in batches:
        micro_batch_losses(model, batch).total.backward()
    with torch.no_grad():
        return torch.cat([model(input_ids=batch.input_ids, use_cache=False).logits for batch in batches])


def distances(whole: Any, parts: Sequence[Any]) -> Iterator[float]:
    """Distance of each parameter's gradient, summed over clusters, from the whole model's; relative to its norm."""
    own = [dict(part.named_parameters()) for part in parts]
    total = torch.stack([p.grad.norm() for p in whole.parameters() if p.grad is not None]).norm()
    for name, parameter in whole.named_parameters():
        if parameter.grad is None:
            continue
        found = torch.zeros_like(parameter.grad)
        for part, parameters in zip(parts, own, strict=True):
            gradient = parameters[name].grad
            experts = part.fragmented.expert_ids(name)
            if gradient is not None:
                found[slice(None) if experts is None else list(experts)] += gradient
        # What is next to nothing is all rounding.
        yield float((found - parameter.grad).norm() / parameter.grad.norm().clamp(min=1e-3 * total))


def render(results: Sequence[Result]) -> str:
    """Two tables in Markdown: what can be trained, and what cannot."""
    able = [result for result in results if not result.refused]
    rows = [
        "| `model.architecture` | class | balanced by | logits | gradients | in stages |",
        "|---|---|---|---|---|---|",
        *(
            f"| `{one.family}` | {one.architecture} | {one.balance or 'nothing'} "
            f"| {one.logits:.0e} | {one.gradients:.0e} | {'no' if one.staged is None else f'{one.staged:.0e}'} |"
            for one in able
        ),
        "",
        "| refused | why |",
        "|---|---|",
        *(f"| `{one.family}` | {one.refused} |" for one in results if one.refused),
    ]
    return "\n".join(rows)


def main() -> None:
    """Command line."""
    parser = fleet.command_line(
        "families",
        __doc__,
        """  balanced by   what keeps experts equally busy: a loss, a selection bias that follows the load, or nothing
  logits        largest difference between fragments and whole, relative to the largest logit
  gradients     largest difference of a parameter's gradient, relative to its norm
  in stages     the same of logits where it is cut into the stages of a pipeline; no if it cannot be""",
    )
    parser.add_argument(
        "family", nargs="*", help="model types of transformers; default all that have experts"
    )
    options = parser.parse_args()
    results = [compare(family) for family in options.family or families()]
    fleet.answer(
        "families", {"rows": [asdict(one) for one in results]}, render(results), as_json=options.json
    )
    if different := [one.family for one in results if not one.refused and not one.equal]:
        sys.exit(f"not equal to the whole model: {', '.join(different)}")


if __name__ == "__main__":
    main()
