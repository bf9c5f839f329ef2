"""The `sync` section of a recipe: how the trunk replicas of the clusters are synchronized.

Each strategy has its own defaults. A field that the chosen strategy would ignore is an error.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from moe_fragment.schema import Count, FieldError, Section, match_case
from moe_fragment.settings.spelling import RecipeSection, standard_value
from moe_fragment.settings.strategies import ALL_REDUCE, PRESETS, STRATEGIES, Strategy, StrategyName, SyncKind
from moe_fragment.wire_formats.codecs import normalize_codec_case, read_codec

if TYPE_CHECKING:
    from moe_fragment.codecs import Codec

MIN_BUCKET_ELEMENTS = 2**24
MAX_BUCKETS = 8
"""Minimum size and maximum count of the gradient buckets of `sync.overlap_grad_reduce`. Every bucket costs a network
round trip and a device synchronization."""
FEW_OUTER_STEPS = 50
"""In a run with fewer outer steps, DiLoCo's momentum is assumed to do harm. It did in all measured runs of up to 20."""
_MAX_DEFAULT_FRAGMENTS = 8
_COMMON = {"strategy", "preset"}
_MOMENTUM_WINDOWS = 10
"""`sync.outer.auto_scale` caps the outer momentum m so that the run lasts at least this many times the momentum's
averaging window, which is 1 / (1 - m) outer steps."""


def all_reduce_windows(size: float) -> int:
    """Return in how many parts a gateway all-reduces `size` values of an uncompressed outer step.

    More parts need less memory, but each costs a round trip.
    """
    return max(1, min(8, int(size) >> 25))


class OuterConfig(RecipeSection):
    """The outer optimizer of DiLoCo and the asynchronous strategies: SGD on pseudo-gradients."""

    prefix: ClassVar[str] = "sync.outer."
    learning_rate: float = Field(default=0.7, gt=0, allow_inf_nan=False)
    """Outer learning rate. The default depends on the strategy."""
    momentum: float = Field(default=0.9, ge=0, lt=1)
    """Outer momentum. The default depends on the strategy."""
    nesterov: bool = True
    """Use Nesterov momentum in the outer step."""
    fit: bool = False
    """Scale the outer learning rate towards 1 and the outer momentum towards 0 (plain averaging) if the run has few
    outer steps or a short sync interval."""

    @property
    def auto_scale(self) -> bool:
        """Whether the outer learning rate and momentum are adapted to the length of the run."""
        return self.fit


class GuardConfig(Section):
    """Limits on how far the clusters' copies of the trunk may drift apart.

    The distance between the copies is checked before each outer step. It is measured relative to the trunk's norm.
    """

    warn: float = Field(default=0.1, gt=0, allow_inf_nan=False)
    """Relative distance above which the run logs a warning and halves the sync interval."""
    refuse: float = Field(default=0.45, gt=0, allow_inf_nan=False)
    """Relative distance above which the outer step is skipped and each cluster continues with its own replica."""
    experts: float = Field(default=4.0, gt=0, allow_inf_nan=False)
    """Multiplier of the `warn` and `refuse` limits for expert replicas, which diverge faster than the trunk because
    they train on different tokens."""

    @model_validator(mode="after")
    def _check_order(self) -> GuardConfig:
        if self.warn > self.refuse:
            raise FieldError(
                "warn", f"must not exceed sync.guard.refuse ({self.refuse:g}), got {self.warn:g}"
            )
        return self


class SyncConfig(RecipeSection):
    """The `sync` section: how the trunk replicas of the clusters are synchronized."""

    prefix: ClassVar[str] = "sync."
    strategy: StrategyName = ALL_REDUCE
    """Synchronization algorithm, such as `allreduce` or `diloco`. It sets the defaults of the other fields."""
    preset: str | None = None
    """Named settings from a paper: `sparseloco` or `streaming_fp4`. Explicit fields override them."""
    every: Count = 1
    """Sync interval H: steps between two syncs of the same parameter. The default depends on the strategy."""
    fragments: Count | None = None
    """Number of trunk fragments that are synchronized in turn. Default: one per layer, at most 8."""
    overlap: int = Field(default=0, ge=0)
    """Number of steps (tau in Streaming DiLoCo) that training continues while a fragment is in transfer. Must be less
    than `every` / `fragments`. The default depends on the strategy."""
    mix: float = Field(default=0.0, ge=0, le=1)
    """Weight (alpha in Streaming DiLoCo) of the local parameters when they are blended with the result of an outer
    step. The default depends on the strategy."""
    outer: OuterConfig = OuterConfig(learning_rate=1.0, momentum=0.0)
    """Outer optimizer of DiLoCo and the asynchronous strategies."""
    rounds: Literal["all", "one"] = "all"
    """For strategy `butterfly`: `all` runs log2(clusters) rounds of pairwise exchanges per sync, which gives the exact
    average; `one` runs a single round (gossip averaging)."""
    early: bool = False
    """Overlap the cross-cluster gradient all-reduce with the last backward pass. Costs each rank 4 bytes per trunk
    parameter of its pipeline stage, and requires ZeRO 1 or 2."""
    weights: Literal["tokens", "equal"] = "tokens"
    """How an outer step weights the clusters: by the `tokens` trained on since the last outer step, or all `equal`."""
    codec: Any = None
    """Compression of gradients or pseudo-gradients, such as `int8` or `[{topk: {k: 64}}, sigma]`. Default: fp32."""
    error_feedback: float | None = Field(default=None, ge=0, le=1)
    """Decay of the compression residual that is added to the next update. Required for codecs of 2 bits or less."""
    requantize: bool | None = None
    """Among three or more clusters, compress the mean too, so that each sends less than two payloads instead of one per
    peer. Needs a dense codec of at least 4 bits. Default: on for `overlapped_local_sgd` with such a codec."""
    quorum: Count = 1
    """For strategy `decoupled`: number of clusters that must send their update of a fragment before its outer step."""
    grace: float = Field(default=0.5, ge=0, le=1)
    """For strategy `decoupled`: how long to wait for stragglers once `quorum` clusters have sent their updates, as a
    fraction of the remaining `overlap` window."""
    by_pace: bool = False
    """For strategy `decoupled`: use the sync interval `every` on the fastest cluster and shorter intervals on slower
    ones, so that all clusters send updates equally often."""
    merge: Literal["rda", "average"] = "rda"
    """For strategy `decoupled`: how updates are combined. `rda` (radial-directional averaging) averages norms and
    directions separately; with a plain `average`, updates that point in different directions shrink the result."""
    staleness: Count = 4
    """For strategy `parameter_server`: number of updates a cluster may be ahead of the slowest before it must wait."""
    divide_by: Literal["clusters", "contributors"] = "clusters"
    """Average each element of sparse updates over all `clusters`, or over the `contributors` that sent it."""
    guard: GuardConfig | None = None
    """Divergence guard on the distance between trunk replicas. On by default only for guarded_local_sgd."""
    check_every: int = Field(default=10, ge=0)
    """Compare checksums of the global parameters across clusters at every n-th outer step; 0 disables the check."""

    @property
    def overlap_grad_reduce(self) -> bool:
        """Whether the gradient all-reduce overlaps with the last backward pass."""
        return self.early

    @property
    def weight_by(self) -> Literal["tokens", "equal"]:
        """How an outer step weights the clusters."""
        return self.weights

    @property
    def scale_interval_by_speed(self) -> bool:
        """Whether slower clusters use shorter sync intervals."""
        return self.by_pace

    @property
    def checksum_every(self) -> int:
        """The number of outer steps between two comparisons of checksums."""
        return self.check_every

    @classmethod
    def normalize(cls, data: Mapping[str, Any]) -> dict[str, Any]:
        """Normalize the spelling and letter case of all fields, including preset and codec stage names."""
        normalized = super().normalize(data)
        if "preset" in data:
            normalized["preset"] = match_case(data["preset"], PRESETS)
        if "codec" in data:
            normalized["codec"] = normalize_codec_case(data["codec"])
        return normalized

    @model_validator(mode="before")
    @classmethod
    def _apply_defaults(cls, data: Any) -> Any:
        if not isinstance(data, Mapping):
            return data
        given = cls.normalize(data)
        name = given.get("preset")
        if name is not None:
            if not isinstance(name, str) or name not in PRESETS:
                raise FieldError("preset", f"expected one of {', '.join(PRESETS)}, got {name!r}")
            given = _merge_defaults(PRESETS[name], given)
            if given["strategy"] != PRESETS[name]["strategy"]:
                raise FieldError(
                    "strategy",
                    f"preset {name} requires strategy {PRESETS[name]['strategy']}, "
                    f"got {standard_value('sync.strategy', given['strategy'])!r}; remove sync.strategy or sync.preset",
                )
        strategy = given.get("strategy", ALL_REDUCE)
        if not isinstance(strategy, str) or strategy not in STRATEGIES:
            return given
        traits = STRATEGIES[strategy]  # type: ignore[index]
        for key in given:
            field = cls.documented_name(key)
            if key in cls.model_fields and field not in traits.options | _COMMON:
                suitable = [
                    standard_value("sync.strategy", name)
                    for name, each in STRATEGIES.items()
                    if field in each.options
                ]
                raise FieldError(
                    field,
                    f"has no effect with strategy {standard_value('sync.strategy', strategy)}; remove it, or set "
                    f"sync.strategy to one of: {', '.join(suitable)}",
                )
        return _merge_defaults(traits.defaults, given)

    @field_validator("codec")
    @classmethod
    def _check_codec(cls, spec: Any) -> Any:
        read_codec(spec)
        return spec

    @model_validator(mode="after")
    def _check_combinations(self) -> SyncConfig:
        codec = read_codec(self.codec)
        if codec.value_bits <= 2 and self.error_feedback is None:
            raise FieldError(
                "error_feedback",
                "required with two bits or less per value in sync.codec. Training degrades badly without error "
                "feedback. Set sync.error_feedback to a decay factor such as 0.95.",
            )
        if codec.lossless and self.error_feedback is not None:
            raise FieldError("error_feedback", "has no effect without a lossy codec; remove it")
        if self.requantize and not codec.can_requantize:
            raise FieldError(
                "requantize",
                "needs a dense, lossy codec with at least 4 bits per value and blockwise scales, such as int4; "
                "change sync.codec, or set sync.requantize to false",
            )
        if self.outer.auto_scale and not self.outer.momentum:
            raise FieldError(
                "outer.auto_scale",
                "has no effect without outer momentum; set sync.outer.auto_scale to false, or sync.outer.momentum "
                "above 0",
            )
        if self.guard is not None and codec.sparse:
            raise FieldError(
                "guard",
                "cannot measure replica divergence with a sparse codec; remove sync.guard or use a dense codec",
            )
        if "divide_by" in self.model_fields_set and not codec.sparse:
            raise FieldError(
                "divide_by",
                "has no effect without a sparsifier such as topk in sync.codec; remove sync.divide_by",
            )
        for mode, why in (
            (self.is_gradient, "every: 1, which all-reduces gradients and has no outer step"),
            (self.is_pairwise, "rounds: one, which keeps no global parameters"),
        ):
            for field in ("weight_by", "guard", "checksum_every"):
                if mode and self.is_set(field):
                    raise FieldError(field, f"has no effect with {why}")
        overlap_steps = self.overlap * (self.fragments or 1)
        if self.overlap and not self.is_asynchronous and overlap_steps >= self.every:
            raise FieldError(
                "overlap",
                f"expected less than sync.every / sync.fragments = {self.every / (self.fragments or 1):g} steps, "
                f"got {self.overlap}. Each fragment of the model must finish syncing before the next starts.",
            )
        return self

    def fitted(self, steps: int, inner_momentum: float) -> SyncConfig:
        """Return a copy with the outer momentum and learning rate adapted to a run of `steps` steps.

        This applies only with `outer.auto_scale`. The momentum is lowered, and the learning rate moves towards 1.

        High outer momentum hurts in two cases. Momentum m averages over 1 / (1 - m) outer steps, so a short run never
        forgets its large early updates. With frequent syncs, the outer and inner momentum both repeat the same recent
        updates. `inner_momentum` is the inner optimizer's momentum coefficient.
        """
        given = self.outer
        if not given.auto_scale:
            return self
        momentum = min(given.momentum, max(0.0, 1 - _MOMENTUM_WINDOWS * self.every / steps))
        momentum *= 1 - inner_momentum**self.every
        rate = 1 + (given.learning_rate - 1) * momentum / given.momentum
        update = {"learning_rate": round(rate, 3), "momentum": round(momentum, 3), "auto_scale": False}
        return self.model_copy(update={"outer": given.model_copy(update=update)})

    def fragment_count(self, moe_layers: int) -> int:
        """Return the number of fragments that are synchronized in turn, for a model with this many MoE layers."""
        return self.fragments or (
            min(moe_layers, _MAX_DEFAULT_FRAGMENTS) if self.traits.uses_fragments else 1
        )

    def build_codec(self) -> Codec:
        """Build the configured codec. This imports torch."""
        from moe_fragment.codecs import parse_codec

        return parse_codec(self.codec)

    @property
    def requantizes(self) -> bool:
        """Whether the mean of three or more compressed updates is compressed too."""
        if self.requantize is not None:
            return self.requantize
        return self.traits.overlaps_interval and read_codec(self.codec).can_requantize

    @property
    def traits(self) -> Strategy:
        """The properties of the selected strategy, from `STRATEGIES`."""
        return STRATEGIES[self.strategy]

    @property
    def kind(self) -> SyncKind:
        """Which algorithm the settings select, and therefore which state a checkpoint has."""
        if self.is_gradient:
            return SyncKind.GRADIENTS
        if self.is_pairwise:
            return SyncKind.GOSSIP
        return SyncKind.ASYNCHRONOUS if self.is_asynchronous else SyncKind.OUTER_STEPS

    @property
    def is_gradient(self) -> bool:
        """Whether trunk gradients are all-reduced in every step, so that replicas never differ."""
        return not self.traits.has_local_steps and self.rounds == "all" and self.every == 1

    @property
    def is_asynchronous(self) -> bool:
        """Whether clusters push and pull updates independently, without waiting for each other."""
        return self.traits.asynchronous

    @property
    def is_pairwise(self) -> bool:
        """Whether each cluster averages its parameters with only one peer per sync (`rounds: one`).

        In this mode, clusters still have different parameters after a sync.
        """
        return self.rounds == "one"

    @property
    def needs_side_rail(self) -> bool:
        """Whether sync transfers run concurrently with training and therefore need separate connections."""
        is_overlapped = self.overlap > 0 or self.overlap_grad_reduce or self.traits.overlaps_interval
        return self.is_asynchronous or is_overlapped


def _merge_defaults(defaults: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Merge `given` over `defaults`, combining nested sections field by field."""
    merged = dict(defaults)
    for field, value in given.items():
        if isinstance(merged.get(field), dict) and isinstance(value, Mapping) and field != "codec":
            merged[field] = {**merged[field], **value}
        else:
            merged[field] = value
    return merged
