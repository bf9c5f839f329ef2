"""The reference model of losses such as DPO: the model that is being trained, as it was before training.

No second model is built. New adapters are disabled, and whatever else training changes is replaced with a host copy of
its initial value: this rank's shards of the weights and of a continued adapter, its replicas of remote experts, and the
routers' biases. The reference therefore has the same layout as the trained model. It is never saved, because every
start loads it from the base model and the initial adapter.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from operator import attrgetter
from typing import Any

import torch

from moe_fragment.models.lora import disable_adapters
from moe_fragment.models.selection_bias import NAMES as BIAS_NAMES
from moe_fragment.models.token_rows import ROWS
from moe_fragment.schema import ConfigError

_ADAPTER_NAMES = ("lora_", ROWS, "modules_to_save", "trainable_tokens")
"""Parts of the names of the parameters that `disable_adapters` bypasses."""


class ReferenceModel:
    """Records the initial state of this rank's part of `model`. Create it before a checkpoint is loaded.

    Args:
        copies_weights: whether to copy the trainable weights. Otherwise only new adapters have a reference.
        continues_adapter: whether the adapters start from trained values, which are a part of the reference.
        reshard: frees the weights that the back end has gathered from their shards.
        local_shard: returns the part of a tensor that this rank stores.
    """

    def __init__(
        self,
        model: Any,
        *,
        copies_weights: bool,
        continues_adapter: bool = False,
        reshard: Callable[[], None],
        local_shard: Callable[[torch.Tensor], torch.Tensor],
    ) -> None:
        self._model = model
        self._reshard = reshard
        self._local_shard = local_shard
        self._copies_weights = copies_weights
        self._continues_adapter = continues_adapter
        weights = _trained_weights(model, ignored=() if continues_adapter else _ADAPTER_NAMES)
        self._uncopied = [] if copies_weights else list(weights)
        self._weights = [
            (weight, _host_copy(local_shard(weight))) for weight in weights.values() if copies_weights
        ]
        self._biases = {
            name: _host_copy(buffer)
            for name, buffer in model.named_buffers()
            if name.rpartition(".")[2] in BIAS_NAMES
        }

    def check_available(self) -> None:
        """Raise `ConfigError` if training changes a weight whose initial value was not kept."""
        if self._uncopied:
            raise ConfigError(
                f"reference=True needs the initial value of {self._uncopied[0]}, which is being trained; create the "
                "model with FleetManager.build(..., reference=True), or train only new LoRA adapters"
            )

    @contextmanager
    def activated(self) -> Iterator[None]:
        """Make the model compute as the reference, without gradients.

        A rank's experts also compute other ranks' tokens, so all ranks must run the same passes inside this context.
        """
        self.check_available()
        with torch.no_grad(), ExitStack() as restore:
            if not self._continues_adapter:
                restore.enter_context(disable_adapters(self._model))
            if self._copies_weights:
                self._reshard()
            for tensor, initial in self._replacements():
                restore.enter_context(_replaced(tensor, self._local_shard(tensor), initial))
            if self._copies_weights:
                restore.callback(self._reshard)
            yield

    def _replacements(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        yield from self._weights
        for name, initial in self._biases.items():
            yield self._model.get_buffer(name), initial
        for layer in self._model.fragmented.layers:
            replicas = layer.module.dispatcher.replicas
            if replicas is not None:
                yield from replicas.initial_stacks()


def _trained_weights(model: Any, ignored: Sequence[str]) -> dict[str, torch.Tensor]:
    """Return the trainable parameters, also of expert and tensor parallelism, whose names have no `ignored` part."""
    parameters = dict(model.named_parameters())
    parameters |= {name: stack for name, _, stack in model.fragmented.stacked()}
    parameters |= {name: attrgetter(name)(model) for name in model.fragmented.unsplit}
    return {
        name: parameter
        for name, parameter in parameters.items()
        if parameter.requires_grad and not any(part in name for part in ignored)
    }


def _host_copy(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to("cpu", copy=True)


@contextmanager
def _replaced(tensor: torch.Tensor, shard: torch.Tensor, values: torch.Tensor) -> Iterator[None]:
    """Temporarily give this rank's `shard` of `tensor` other values."""
    with ExitStack() as restore:
        if hasattr(tensor, "to_local"):  # FSDP gathers from its own view of the shard's storage.
            restore.callback(shard.copy_, shard.clone())
            shard.copy_(values)
        else:
            restore.callback(setattr, shard, "data", shard.data)
            shard.data = values.to(shard.device)
        yield
