"""The interface that computes one rank's experts, from the permutation of the tokens to their weighted sums.

`run_experts` calls the `ExpertKernel` in a module's attribute `expert_kernel`. A kernel gets each token once, with all
its choices, so it can fuse the gather, both matmuls, the activation and the sum.

Shape suffixes: T tokens, K experts per token, D model width.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor

from moe_fragment.experts.activations import activation_function, activation_name
from moe_fragment.experts.counts import replay
from moe_fragment.experts.frozen import has_frozen_weights
from moe_fragment.experts.grouped_matmul import MatmulKernel
from moe_fragment.experts.grouped_mlp import PostponedOutputs, grouped_mlp
from moe_fragment.experts.pairs import sort_pairs

FP64_IMPLEMENTATION = "batched_mm"
"""Experts implementation for fp64 reference runs, because torch's grouped matmul does not support fp64."""


@dataclass(frozen=True)
class ExpertCall:
    """The arguments of an `ExpertKernel`."""

    module: Any
    """A transformers experts module with this rank's stacked weights. It has at least one expert."""
    activation: str | None
    """`swiglu`, `geglu` or `reglu`. None stands for another function, which only `module` can compute."""
    hidden_TD: Tensor
    slots_TK: Tensor
    """Each token's choices, as indices into the module's experts. `module.num_experts` marks a choice to skip."""
    weights_TK: Tensor
    pairs: int | None
    """The number of choices that are not skipped, if the host knows it."""
    postponed: PostponedOutputs | None
    """Lets a kernel leave its result uncomputed during activation recomputation."""


class ExpertKernel(Protocol):
    """Computes one rank's experts."""

    def __call__(self, call: ExpertCall) -> Tensor:
        """Return each token's weighted sum of its experts' outputs, [T, D], with gradients."""


@dataclass(frozen=True)
class GroupedKernel:
    """Sorts the tokens by expert, and runs grouped matmuls. It supports LoRA, frozen and quantized weights."""

    matmul: MatmulKernel = field(default_factory=MatmulKernel)

    def __call__(self, call: ExpertCall) -> Tensor:
        module = call.module
        count = call.pairs
        # An accelerator pads its buffers instead, so that the host need not wait for the count.
        if count is None and call.hidden_TD.is_cpu:
            count = replay(lambda: int((call.slots_TK < module.num_experts).sum()))
        pairs = sort_pairs(call.slots_TK, module.num_experts, count)
        activation = activation_function(module, call.activation)
        return grouped_mlp(
            module, activation, self.matmul, call.hidden_TD, call.weights_TK, pairs, call.postponed
        )


@dataclass(frozen=True)
class TransformersKernel:
    """One of transformers' experts implementations, such as `sonicmoe`. It needs trainable weights."""

    implementation: str

    def __call__(self, call: ExpertCall) -> Tensor:
        from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

        forward = ALL_EXPERTS_FUNCTIONS[self.implementation]
        module = call.module
        module._is_expert_parallel = True  # transformers then skips such choices, if their weight is zero.
        weights_TK = call.weights_TK.masked_fill(call.slots_TK == module.num_experts, 0)
        inputs = (call.hidden_TD, call.slots_TK, weights_TK)
        if len(call.hidden_TD):
            return forward(module, *inputs)
        # transformers 5.27 fails on empty inputs. Skipping the call would leave the experts without the zero gradients
        # that other ranks wait to reduce, so one row of zeros is computed and discarded.
        return forward(module, *(F.pad(tensor, (0, 0, 0, 1)) for tensor in inputs))[:0]


def run_experts(
    module: Any,
    hidden_TD: Tensor,
    slots_TK: Tensor,
    weights_TK: Tensor,
    pairs: int | None = None,
    postponed: PostponedOutputs | None = None,
) -> Tensor:
    """Run this rank's experts with the module's kernel. The arguments are the fields of `ExpertCall`."""
    if not module.num_experts:
        # The zeros depend on both inputs, so that backward reaches the exchange that delivered them.
        return hidden_TD * (0.0 * weights_TK.sum(dim=-1, keepdim=True)).to(hidden_TD.dtype)
    call = ExpertCall(module, activation_name(module), hidden_TD, slots_TK, weights_TK, pairs, postponed)
    return _supported_kernel(module, hidden_TD.dtype)(call)


def kernel_of(module: Any) -> ExpertKernel:
    """Return the kernel assigned to an experts module, or the default."""
    return vars(module).get("expert_kernel") or GroupedKernel()


def _supported_kernel(module: Any, dtype: torch.dtype) -> ExpertKernel:
    """Return the module's kernel, or a substitute if that cannot compute the module."""
    kernel = kernel_of(module)
    if has_frozen_weights(module):
        return GroupedKernel() if isinstance(kernel, TransformersKernel) else kernel
    if dtype == torch.float64:
        return TransformersKernel(FP64_IMPLEMENTATION)
    if isinstance(kernel, GroupedKernel) and getattr(module, "has_post_expert_norm", False):
        return TransformersKernel(
            "grouped_mm"
        )  # `grouped_mlp` needs outputs that are linear in the activations.
    return kernel
