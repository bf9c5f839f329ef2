"""Count the kernel launches of one MoE decoder layer, and the bytes that it moves outside matmuls, eager and compiled.

The layer has the widths of a recipe's model, but fewer experts and tokens. It runs forward and backward in bf16,
without activation checkpointing or interleaving. Each cluster has one rank, and the first one is counted. Tokens are
dispatched with the recipe's quantization. `benchmarks/train/launch_counter.py` describes how kernels are counted.

With several clusters, a rank adds the weight gradients for its own and for received tokens. Those bytes grow with the
experts and not with the tokens, so keep the ratio of a rank's tokens to its experts close to that of the real run.
"""

from __future__ import annotations

import itertools
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from operator import itemgetter
from typing import Any
from unittest import mock

import torch

from benchmarks import fleet
from benchmarks.train.launch_counter import Launch, LaunchCounter
from benchmarks.train.operator_clock import KINDS, MATMUL
from moe_fragment import Recipe

_TIMEOUT_S = 3600.0
COLUMNS = {
    "clusters": "{clusters}",
    "mode": "{mode}",
    "launches": "{launches}",
    "against eager": "{launches_ratio:.2f}",
    "matmuls": "{matmuls}",
    "kB per token": "{kb_per_token:,.0f}",
    "bytes against eager": "{kb_per_token_ratio:.2f}",
}
LEGEND = """\
  launches      all kernels of the forward and backward pass, including matmuls and attention
  matmuls       the dense and grouped matmuls among them
  kB per token  the bytes that all kernels except matmuls and fused attention read and write"""


def build_model(rank: fleet.Rank, recipe: Recipe, experts: int) -> Any:
    """Return the recipe's model with a single MoE layer, whose experts are divided among the clusters."""
    from moe_fragment.models.configuration import FragmentMoeConfig
    from moe_fragment.models.fragment import fragment
    from moe_fragment.models.modeling import FragmentMoeForCausalLM
    from moe_fragment.placement import place_experts
    from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS

    assert rank.fabric is not None
    reduced = {"num_hidden_layers": 1, "decoder_sparse_step": 1, "num_experts": experts, "vocab_size": 8}
    torch.manual_seed(0)
    model = FragmentMoeForCausalLM._from_config(
        FragmentMoeConfig(**recipe.model.config | reduced), dtype=torch.bfloat16
    )
    placement = place_experts(rank.topology, num_experts=experts, layers=[0], policy="even")
    rows = DISPATCH_FORMATS[recipe.experts.dispatch_quantization]
    return fragment(model, placement, rank.fabric, rows=rows).train()


def count_pass(model: Any, tokens: int, counter: LaunchCounter) -> list[Launch]:
    """Return the launches of the layer's forward and backward pass over one document."""
    from moe_fragment.models.attention.documents import Documents
    from moe_fragment.models.attention.interface import DocumentMask

    hidden = torch.randn(1, tokens, model.config.hidden_size, dtype=torch.bfloat16, requires_grad=True)
    angles = model.model.rotary_emb(hidden, torch.arange(tokens).unsqueeze(0))
    mask = DocumentMask(Documents([tokens], hidden.device))
    model.zero_grad()
    counter.launches = []
    with _accelerator_branches():
        with counter:
            output, aux_loss = model.model.layers[0](hidden, mask, angles, with_aux=True, count_load=True)
        gradients = [torch.randn_like(output), torch.ones_like(aux_loss)]
        with counter:
            torch.autograd.backward([output, aux_loss], gradients)
    return counter.launches


@contextmanager
def _accelerator_branches() -> Iterator[None]:
    """Turn off the code for CPUs, which works in chunks that fit the cache."""
    with (
        mock.patch.object(torch.Tensor, "is_cpu", property(lambda _: False)),
        mock.patch("moe_fragment.codecs.dispatch_quantization._CHUNK_ELEMENTS", sys.maxsize),
    ):
        yield


def count_layer(rank: fleet.Rank, recipe: Recipe, experts: int, tokens: int) -> dict[str, list[Launch]]:
    """Return the launches of the layer in each mode, after a warm-up pass with the same routing.

    Raises:
        RuntimeError: a region was not compiled.
    """
    from moe_fragment.runtime.compilation import Compilation

    assert rank.fabric is not None
    fabric = rank.fabric
    model = build_model(rank, recipe, experts)
    counter = LaunchCounter(skips_matmuls=True)
    steps = itertools.count()

    def count() -> list[Launch]:
        for step in itertools.islice(steps, 2):
            fabric.begin_step(step)
            torch.manual_seed(1 + rank.place)
            launches = count_pass(model, tokens, counter)
        return launches

    eager = count()
    compilation = Compilation(model, fabric, mock.Mock(), _TIMEOUT_S)
    with closing(compilation), counter.counting_graphs():
        compiled = count()
    report = compilation.compiler.report
    if report.failures or report.eager_calls:
        raise RuntimeError(f"some regions ran eagerly: {report}")
    return {"eager": eager, "compiled": compiled}


def summarize(launches: Sequence[Launch], tokens: int) -> dict[str, float]:
    """Return the counts of one pass."""
    return {
        "launches": len(launches),
        "matmuls": sum(KINDS.get(launch.operator) == MATMUL for launch in launches),
        "kb_per_token": sum(each.moved_bytes for each in launches if each.operator not in KINDS)
        / tokens
        / 1e3,
    }


def describe_sources(launches: Sequence[Launch], tokens: int, limit: int) -> str:
    """List the sources with the most launches, and those with the most bytes, without matmuls and attention."""
    groups: dict[str, list[Launch]] = defaultdict(list)
    for launch in launches:
        if launch.operator not in KINDS:
            groups[launch.source].append(launch)
    rows = [
        {
            "source": source,
            "operators": ", ".join(
                name for name, _ in Counter(each.operator for each in group).most_common(6)
            ),
            **summarize(group, tokens),
        }
        for source, group in groups.items()
    ]
    columns = {
        "source": "{source}",
        "launches": "{launches}",
        "kB per token": "{kb_per_token:,.1f}",
        "operators": "{operators}",
    }
    rankings = (sorted(rows, key=itemgetter(key), reverse=True) for key in ("launches", "kb_per_token"))
    return "\n\n".join(fleet.table(columns, ranking[:limit]) for ranking in rankings)


def main() -> None:
    parser = fleet.command_line("layer_launches", __doc__, LEGEND)
    parser.add_argument("recipe", help="a recipe that `init` wrote for a new model")
    parser.add_argument(
        "overrides", nargs="*", metavar="section.field=value", help="recipe fields to override"
    )
    parser.add_argument("--clusters", type=int, nargs="+", choices=range(1, 5), default=[1, 4])
    parser.add_argument("--experts", type=int, default=16, help="experts of the layer, in all clusters")
    parser.add_argument("--tokens", type=int, default=512, help="tokens of each cluster")
    parser.add_argument(
        "--sources",
        type=int,
        default=0,
        metavar="N",
        help="list the N costliest sources of the compiled layer",
    )
    options = parser.parse_args()
    recipe = Recipe.load(options.recipe, options.overrides)
    rows = []
    for clusters in options.clusters:
        with fleet.start(fleet.Wiring(sizes=(1,) * clusters)) as (group,):
            modes = group.run(count_layer, recipe, options.experts, options.tokens, timeout_s=_TIMEOUT_S)[0]
        eager = summarize(modes["eager"], options.tokens)
        for mode, launches in modes.items():
            counts = summarize(launches, options.tokens)
            ratios = {f"{key}_ratio": counts[key] / eager[key] for key in ("launches", "kb_per_token")}
            rows.append({"clusters": clusters, "mode": mode, **counts, **ratios})
        if options.sources:
            fleet.say(describe_sources(modes["compiled"], options.tokens, options.sources))
    fleet.answer("layer_launches", {"rows": rows}, fleet.table(COLUMNS, rows), as_json=options.json)


if __name__ == "__main__":
    main()
