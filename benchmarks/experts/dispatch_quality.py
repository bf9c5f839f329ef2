"""Measure how dispatch quantization and a traffic budget affect a pretrained model's loss and gradient.

Two clusters hold half of the experts each and run forward and backward in fp32 on the same text under every setting.
The gradient is that of the default LoRA adapters at initialization. A budget is held by dropping the remote experts of
tokens whose routing weight there is below a threshold; the threshold comes from the routing weights of the exact pass.
"""

from __future__ import annotations

import statistics
from typing import Any

import numpy as np
import torch

from benchmarks.fleet import Rank, Wiring, answer, command_line, say, start, table
from moe_fragment import Recipe, fragment, place_experts
from moe_fragment.data.corpus import TEXT, prose_documents
from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.experts.token_dropping import EDGES, TokenDropper
from moe_fragment.fabric import OK
from moe_fragment.models.materialize import AdaptedWeights, materialize
from moe_fragment.models.placement import experts_of
from moe_fragment.models.trainable import select_trainable
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS
from moe_fragment.train.model_builder import build_deferred_model

SETTINGS = (("exact", 1.0), ("safe", 1.0), ("half", 1.0), ("deep", 1.0), ("exact", 0.85), ("exact", 0.65))
"""Pairs of dispatch quantization and the fraction of dispatches allowed. The first is the baseline."""
COLUMNS = {
    "quantization": "{rows}",
    "budget": "{budget:.0%}",
    "bytes, of exact fp32": "{bytes:.2f}",
    "loss": "{loss:.4f}",
    "above exact (standard error)": "{increase:+.2%} ({error:.2%})",
    "gradient cosine": "{cosine:.4f}",
}


def load(rank: Rank, overrides: list[str], sequences: int, length: int) -> None:
    """Build this cluster's part of the model, and select its text."""
    recipe = Recipe.load("finetune", overrides)
    tokenizer = load_tokenizer(recipe.data.tokenizer)
    model, weights = build_deferred_model(recipe.model, tokenizer)
    weights = AdaptedWeights(weights, select_trainable(model, recipe.model), seed=0)
    fragment(model, place_experts(rank.topology, **experts_of(model)), rank.fabric)
    materialize(model, weights, device=torch.device("cpu"), dtype=torch.float32)
    dropping = TokenDropper(2, rank.cluster)
    model.fragmented.enable_token_dropping(dropping)
    documents = [ids for ids in tokenizer(list(prose_documents()[TEXT])).input_ids if len(ids) > length]
    text = torch.tensor([ids[: length + 1] for ids in documents[rank.cluster :: 2][:sequences]])
    rank.keep.update(model=model.train(), dropping=dropping, text=text)


def measure(rank: Rank, step: int, rows: str, threshold: float) -> dict[str, Any]:
    """Return this cluster's token losses, gradients, bytes sent and histogram of remote routing weights."""
    model, dropping, text = (rank.keep[key] for key in ("model", "dropping", "text"))
    for layer in model.fragmented.layers:
        layer.module.dispatcher.formats = ROW_LEVELS[rows]
    dropping.set_thresholds([threshold * (cluster != rank.cluster) for cluster in range(2)])
    model.zero_grad()
    rank.fabric.meter.drain()
    with rank.fabric.commit_scope(step) as scope:
        logits = model(input_ids=text[:, :-1], use_cache=False).logits
        losses = torch.nn.functional.cross_entropy(
            logits.flatten(0, 1), text[:, 1:].flatten(), reduction="none"
        )
        losses.mean().backward()
        assert scope.vote().outcome == OK
    gradients: dict[str, list[torch.Tensor]] = {"trunk": [], "experts": []}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            gradients["experts" if model.fragmented.expert_ids(name) else "trunk"].append(
                parameter.grad.flatten()
            )
    return {
        "losses": losses.detach().numpy(),
        "bytes": sum(rank.fabric.meter.sent(("dispatch", "combine")).values()),
        "histogram": dropping.histogram().sum(0).numpy(),
        **{kind: torch.cat(parts).numpy() for kind, parts in gradients.items()},
    }


def main() -> None:
    parser = command_line("dispatch_quality", __doc__)
    parser.add_argument("overrides", nargs="*", help="changes to recipes/finetune.yaml")
    parser.add_argument("--sequences", type=int, default=2, help="per cluster")
    parser.add_argument("--length", type=int, default=128, help="tokens per sequence")
    options = parser.parse_args()
    results, exact = [], {}
    with start(Wiring(sizes=(1, 1))) as (group,):
        group.run(load, options.overrides, options.sequences, options.length)
        for step, (rows, budget) in enumerate(SETTINGS):
            say(f"{rows}, budget {budget:.0%}")
            threshold = float(np.interp(1 - budget, exact["quantiles"], EDGES[1:])) if budget < 1 else 0.0
            a, b = group.run(measure, step, rows, threshold)
            losses, sent = np.concatenate([a["losses"], b["losses"]]).astype(float), a["bytes"] + b["bytes"]
            gradient = np.concatenate([a["trunk"] + b["trunk"], a["experts"], b["experts"]]).astype(float)
            gradient /= np.linalg.norm(gradient)
            if not exact:
                counts = np.cumsum(a["histogram"] + b["histogram"])
                exact = {
                    "losses": losses,
                    "sent": sent,
                    "gradient": gradient,
                    "quantiles": counts / counts[-1],
                }
            increase = (losses - exact["losses"]) / exact["losses"].mean()
            results.append(
                {
                    "rows": rows,
                    "budget": budget,
                    "bytes": sent / exact["sent"],
                    "loss": losses.mean(),
                    "increase": increase.mean(),
                    "error": statistics.stdev(increase) / len(increase) ** 0.5,
                    "cosine": gradient @ exact["gradient"],
                }
            )
    answer("dispatch_quality", {"rows": results}, table(COLUMNS, results), as_json=options.json)


if __name__ == "__main__":
    main()
