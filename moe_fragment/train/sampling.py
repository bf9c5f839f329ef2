"""Answers a few held-out prompts at each evaluation of a recipe (`train.sample_tokens`).

Every cluster answers prompts from the data that it reads, and writes its own file, so no text or token id is sent.

Why a fault cannot hang the run or end it:

1. All ranks enter `FleetManager.inference` at every evaluation, even those that have nothing to generate.
2. If a lost cluster's experts are unavailable, all remaining ranks get the same error, and skip these samples.
3. A rank whose forward passes involve no other rank catches any error, and generates no further samples.
4. Otherwise, other ranks wait for the failed pass. `SamplingError` then restarts the fleet without samples.
5. The samples of the last step follow its checkpoint.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cached_property

from moe_fragment import Callback, FleetError, ModelUnavailableError, Recipe
from moe_fragment.data.mixture import ClusterData
from moe_fragment.observe.samples import NOT_SAMPLED, SAMPLES, Sample, append_samples, mark_resume
from moe_fragment.train.greedy_decoding import Answer, answer_greedily, until_stop
from moe_fragment.train.memory_recovery import SamplingError
from moe_fragment.train.model_builder import answer_end_id
from moe_fragment.train.sample_prompts import Prompt, choose_prompts

_TIME_FRACTION = 0.03
_MIN_TIME_S = 30.0
_MAX_TIME_S = 600.0


def time_limit_s(trained_s: float) -> float:
    """Return for how long to generate after `trained_s` seconds of training.

    With pinned experts, a token takes 1.5 round trips per MoE layer: 7 s for 48 layers at 100 ms.
    """
    return min(max(_MIN_TIME_S, _TIME_FRACTION * trained_s), _MAX_TIME_S)


def can_generate(recipe: Recipe) -> bool:
    """Return whether every rank runs all layers, which generation requires."""
    return recipe.mode.replicates_trunk and recipe.stages == 1


class SampleGenerator(Callback):
    """Generates and stores samples at each evaluation. Call `finish` after the training loop."""

    def __init__(self, recipe: Recipe, data: ClusterData) -> None:
        self._recipe = recipe
        self._data = data
        self._is_enabled = bool(recipe.train.sample_tokens) and not recipe.train.is_diagnostic
        self._has_failed = False
        self._is_last_due = False
        self._training_since_s = 0.0
        # A dataset that `data.mixture` gives to one cluster stays private when the other clusters have retired.
        is_last_site = len(recipe.fleet().names) == 1 and bool(recipe.data.mixture)
        self._shared = [] if is_last_site else data.common
        self._site_local = [name for name in data.local if name not in self._shared]

    def post_start(self, resumed_step: int | None) -> None:
        fleet = self.fleet
        self._training_since_s = time.monotonic()
        if fleet.rank.is_first:
            with self._giving_up_on_error():
                mark_resume(fleet.directory, resumed_step or 0, has_rejoined=fleet.fabric.is_late_joiner)
        if self._is_enabled and not can_generate(self._recipe):
            self._is_enabled = False
            if fleet.rank.cluster_index == 0:
                fleet.log_event(NOT_SAMPLED, "train.sample_tokens is ignored: a pipeline cannot generate")

    def evaluate(self) -> None:
        progress = self.fleet.progress
        self._is_last_due = self._is_enabled and progress.step >= progress.last_step
        if self._is_enabled and not self._is_last_due:
            self._sample()

    def finish(self) -> None:
        """Generate the samples of the last step. The run is complete, whatever happens to the fleet now."""
        if self._is_last_due:
            self._is_last_due = False
            try:
                self._sample()
            except FleetError as error:
                self._log_skipped(error)

    def _sample(self) -> None:
        fleet = self.fleet
        started_s = time.monotonic()
        limit_s = time_limit_s(started_s - self._training_since_s)
        try:
            with self._routing(), fleet.inference():
                answered = self._generate(limit_s)
        except ModelUnavailableError as error:
            self._log_skipped(error)
            return
        except FleetError:
            raise
        except Exception as error:
            raise SamplingError(self._describe(error)) from error
        finally:
            self._training_since_s = time.monotonic()
        if answered and fleet.rank.is_first:
            with self._giving_up_on_error():
                self._store(answered, time.monotonic() - started_s)

    @contextmanager
    def _routing(self) -> Iterator[None]:
        """Keep tokens in the cluster if it has all experts, be it as the frozen replicas that training uses."""
        fleet = self.fleet
        fragmented = fleet.backend.fragmented
        if not fragmented.replicates_all and not fragmented.placement.is_fully_replicated:
            try:
                yield
            finally:
                fleet.fabric.meter.drain(without="trunk")  # this traffic is no part of the next step
            return
        was_local = fragmented.routes_locally
        fragmented.route_locally(True)
        try:
            # Only a cluster that waits for no other may ask for patience. Otherwise a dead link would not time out.
            with fleet.local_work(), fleet.fabric.local_commit_scope():
                yield
        finally:
            fragmented.route_locally(was_local)

    def _generate(self, limit_s: float) -> list[tuple[Prompt, Answer, str]]:
        """Return this rank's prompts, each with its answer and the reason why that has ended."""
        fleet = self.fleet
        fabric = fleet.fabric
        # A cluster that is catching up has outdated weights.
        if fleet.rank.replica or fabric.cluster not in fabric.contributing:
            return []
        is_collective = fleet.backend.fragmented.dispatchers()[0].supervisor is not None
        answered: list[tuple[Prompt, Answer, str]] = []
        if self._has_failed and fleet.rank.tensor_parallel_size == 1:  # a group's ranks must act alike
            return answered
        with nullcontext() if is_collective else self._giving_up_on_error():
            for prompts in self._batches:
                answered += self._answer(prompts, time.monotonic() + limit_s / len(self._batches))
        return answered

    def _answer(self, prompts: Sequence[Prompt], deadline_s: float) -> list[tuple[Prompt, Answer, str]]:
        fleet = self.fleet
        model = fleet.backend.module
        # Beyond the model's context, dynamic rotary embeddings would rescale their frequencies.
        context = getattr(model.config.get_text_config(), "max_position_embeddings", 0) or 0
        room = max(context, self._recipe.data.sequence_length + 1) - max(
            len(prompt.ids) for prompt in prompts
        )
        max_new_tokens = min(self._recipe.train.sample_tokens, room)
        answers = answer_greedily(
            model,
            [prompt.ids for prompt in prompts],
            max_new_tokens=max_new_tokens,
            stop_ids=self._stop_ids,
            should_stop=lambda: time.monotonic() >= deadline_s or fleet.fabric.is_stopping,
            device=fleet.device,
            tensor_parallel=fleet.backend.fragmented.tensor_parallel,
        )

        def finish_reason(answer: Answer) -> str:
            if answer.is_complete:
                return "stop"
            if len(answer.ids) == max_new_tokens:
                return "length"
            return "time" if time.monotonic() >= deadline_s else "interrupt"

        return [
            (prompt, answer, finish_reason(answer)) for prompt, answer in zip(prompts, answers, strict=True)
        ]

    @cached_property
    def _batches(self) -> list[list[Prompt]]:
        """The prompts from shared and from site-local data. They run apart, so that neither affects the other."""
        batches = [choose_prompts(self._data, names) for names in (self._shared, self._site_local)]
        return [prompts for prompts in batches if prompts]

    @cached_property
    def _stop_ids(self) -> set[int]:
        ids = (answer_end_id(self._data), self._data.tokenizer.eos_token_id)
        return {token for token in ids if token is not None}

    def _store(self, answered: Sequence[tuple[Prompt, Answer, str]], took_s: float) -> None:
        fleet = self.fleet
        samples = [
            Sample(
                step=fleet.progress.step,
                cluster=fleet.rank.cluster,
                site_local=prompt.dataset in self._site_local,
                dataset=prompt.dataset,
                prompt=self._decode(prompt.ids),
                expected=self._decode(self._expected_ids(prompt)),
                answer=self._decode(answer.ids),
                finish_reason=reason,
            )
            for prompt, answer, reason in answered
        ]
        append_samples(fleet.directory, samples)
        message = f"answered {len(samples)} held-out prompt(s) in {took_s:.1f} s"
        if any(sample.finish_reason == "time" for sample in samples):
            message += ", until the time limit"
        tokens = sum(len(answer.ids) for _, answer, _ in answered)
        fleet.log_event(SAMPLES, message, took_s=took_s, tokens=tokens)

    def _expected_ids(self, prompt: Prompt) -> list[int]:
        ids = until_stop(prompt.expected, self._stop_ids).ids
        return ids[: self._recipe.train.sample_tokens] if prompt.is_text else ids

    def _decode(self, ids: Sequence[int]) -> str:
        tokenizer = self._data.tokenizer
        size = len(tokenizer)  # a model may have more embeddings than its tokenizer has tokens
        known = [token for token in ids if token < size]
        return str(tokenizer.decode(known, clean_up_tokenization_spaces=False))

    @contextmanager
    def _giving_up_on_error(self) -> Iterator[None]:
        """Turn off this rank's samples if the block fails. No other rank may depend on the block."""
        try:
            yield
        except Exception as error:
            if not self._has_failed:
                self._has_failed = True
                message = f"training continues without samples until the next start: {self._describe(error)}"
                self.fleet.log_event(NOT_SAMPLED, message)

    def _log_skipped(self, error: FleetError) -> None:
        self.fleet.log_event(NOT_SAMPLED, f"step {self.fleet.progress.step} has no samples: {error}")

    def _describe(self, error: Exception) -> str:
        """Describe an error for the logs. They leave the site, and the message could quote a prompt."""
        name = type(error).__name__
        return name if self._site_local else f"{name}: {error}".splitlines()[0]
