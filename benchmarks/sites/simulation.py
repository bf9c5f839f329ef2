"""Simulates in one process how several sites train replicated weights with AdamW.

The codecs, the error feedback and the learning-rate schedule are the package's own. The losses equal those of a real
fleet. The simulation has no failures, and takes no account of time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch

from moe_fragment.codecs import ErrorFeedback, parse_codec
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.settings.train import TrainConfig


class Backward(NamedTuple):
    """The result of one site's batch. The loss and its gradient are sums over the tokens."""

    loss: float
    tokens: int
    gradient: torch.Tensor


class Task(Protocol):
    """A model and each site's data. All trainable weights form one vector."""

    initial_weights: torch.Tensor
    group_sizes: Sequence[int]
    """The sizes of the consecutive parts of the vector that are encoded separately."""

    def backward(self, weights: torch.Tensor, step: int, site: int) -> Backward:
        """Run a site's batch of the zero-based `step` with these weights."""
        ...


@dataclass(frozen=True, kw_only=True)
class Method:
    """How the sites synchronize. The default is the exact all-reduce of gradients."""

    every: int | None = None
    """The number of local steps between two syncs. None sums the gradients in every step instead."""
    codec: str | None = None
    """Compresses each site's gradient or update, with error feedback."""
    requantizes: bool = False
    """Whether the sum is compressed too, without error feedback, as `sync.requantize` does."""
    overlap: int = 0
    """The number of steps, at most `every`, until a sync takes effect. Each site keeps its progress in these steps."""


class Channel:
    """Compresses the vectors of one sender, and carries the error over to the next."""

    def __init__(self, codec: str | None, group_sizes: Sequence[int], decay: float = 1.0) -> None:
        self._codec = None if codec is None else parse_codec(codec)
        self._sizes = list(group_sizes)
        self._feedbacks = [ErrorFeedback(size, decay) for size in group_sizes]

    @property
    def residual(self) -> torch.Tensor:
        """The sum of everything that the receivers have not got yet."""
        return torch.cat([feedback.state for feedback in self._feedbacks])

    def send(self, vector: torch.Tensor) -> torch.Tensor:
        """Return what the receivers decode."""
        if self._codec is None:
            return vector
        decoded = vector.clone()
        for feedback, part in zip(self._feedbacks, decoded.split(self._sizes), strict=True):
            feedback.encode(self._codec, part, decoded=part)
            feedback.commit()
        return decoded


class Replica:
    """A copy of the weights with its optimizer."""

    def __init__(self, weights: torch.Tensor, config: TrainConfig) -> None:
        self.weights = weights.clone()
        self._config = config
        self._optimizer = torch.optim.AdamW(
            [self.weights], betas=config.betas, eps=config.eps, weight_decay=config.weight_decay, fused=True
        )

    def step(self, step: int, gradient: torch.Tensor) -> None:
        """Clip the gradient of the mean loss, and take the optimizer step with the zero-based index `step`."""
        self.weights.grad = gradient
        if self._config.max_grad_norm:
            torch.nn.utils.clip_grad_norm_(self.weights, self._config.max_grad_norm)
        self._optimizer.param_groups[0]["lr"] = learning_rate(self._config, step)
        self._optimizer.step()


class _Sync(NamedTuple):
    """An outer step that has been computed, but not yet applied."""

    due: int
    global_weights: torch.Tensor
    captured: list[torch.Tensor]
    """Each site's weights when the sync started."""


class Simulation:
    """One training run. After `train`, `weights` holds what an export would contain."""

    def __init__(self, task: Task, method: Method, config: TrainConfig, sites: int) -> None:
        self.weights = task.initial_weights.clone()
        self._task = task
        self._method = method
        self._config = config
        self._sites = sites
        self._uplinks = [Channel(method.codec, task.group_sizes) for _ in range(sites)]
        self._downlink = Channel(
            method.codec if method.requantizes and sites > 2 else None, task.group_sizes, decay=0.0
        )
        self._shares = [1 / sites] * sites
        """Each site's weight in the latest mean, with which its residual is missing from the global weights."""

    def train(self) -> Iterator[list[float]]:
        """Take all steps, and yield each site's mean loss after each."""
        steps = self._sum_gradients() if self._method.every is None else self._take_local_steps()
        for results in steps:
            yield [result.loss / result.tokens for result in results]

    def _sum_gradients(self) -> Iterator[list[Backward]]:
        replica = Replica(self.weights, self._config)
        self.weights = replica.weights
        for step in range(self._config.steps):
            results = [self._task.backward(self.weights, step, site) for site in range(self._sites)]
            tokens = sum(result.tokens for result in results)
            gradients = [result.gradient / tokens for result in results]
            replica.step(step, self._exchange(gradients, [1.0] * self._sites))
            yield results

    def _take_local_steps(self) -> Iterator[list[Backward]]:
        assert self._method.every is not None
        replicas = [Replica(self.weights, self._config) for _ in range(self._sites)]
        tokens = [0] * self._sites
        previous = 0
        pending: _Sync | None = None
        for step in range(1, self._config.steps + 1):
            results = []
            for site, replica in enumerate(replicas):
                result = self._task.backward(replica.weights, step - 1, site)
                replica.step(step - 1, result.gradient / result.tokens)
                tokens[site] += result.tokens
                results.append(result)
            is_last = step == self._config.steps
            if pending is not None and (pending.due == step or is_last):
                self._apply(pending, replicas)
                pending = None
            is_due = step - previous >= self._method.every
            if pending is None and (is_due or is_last):
                pending = self._start(step, replicas, tokens, is_last=is_last)
                tokens = [0] * self._sites
                previous = step
                if pending.due == step:
                    self._apply(pending, replicas)
                    pending = None
            yield results

    def _start(
        self, step: int, replicas: Sequence[Replica], tokens: Sequence[int], *, is_last: bool
    ) -> _Sync:
        """Average the sites' updates. The last sync of a run is not compressed, and includes the residuals."""
        updates = [self.weights - replica.weights for replica in replicas]
        shares = [count / sum(tokens) for count in tokens]
        if is_last:
            residuals = [uplink.residual for uplink in self._uplinks]
            mean = _weighted_sum([*updates, *residuals], [*shares, *self._shares])
        else:
            mean = self._exchange(updates, shares)
        self._shares = shares
        return _Sync(
            due=step if is_last else step + self._method.overlap,
            global_weights=self.weights - mean,
            captured=[replica.weights.clone() for replica in replicas],
        )

    def _apply(self, sync: _Sync, replicas: Sequence[Replica]) -> None:
        self.weights = sync.global_weights
        for replica, captured in zip(replicas, sync.captured, strict=True):
            replica.weights.sub_(captured).add_(self.weights)

    def _exchange(self, vectors: Sequence[torch.Tensor], factors: Sequence[float]) -> torch.Tensor:
        decoded = [uplink.send(vector) for uplink, vector in zip(self._uplinks, vectors, strict=True)]
        return self._downlink.send(_weighted_sum(decoded, factors))


def _weighted_sum(vectors: Sequence[torch.Tensor], factors: Sequence[float]) -> torch.Tensor:
    total = torch.zeros_like(vectors[0])
    for vector, factor in zip(vectors, factors, strict=True):
        total.add_(vector, alpha=factor)
    return total
