"""The `sync` section of a recipe: how the trunk's copies stay together.

Every strategy has defaults of its own; a field that has no effect with the chosen strategy is refused, so that nobody
tunes what is not used.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from moe_fragment.schema import Count, FieldError, Section, match_case
from moe_fragment.settings.codecs import normalize_codec_case, read_codec
from moe_fragment.settings.spelling import RecipeSection
from moe_fragment.settings.strategies import ALL_REDUCE, PRESETS, STRATEGIES, Strategy, StrategyName

if TYPE_CHECKING:
    from moe_fragment.codecs import Codec

EARLY_LEAST_ELEMENTS, EARLY_MOST_PARTS = 2**24, 8
"""Of the parts in which gradients leave `early`: each takes a round trip of its own, and a wait for the accelerator."""
_COMMON = {"strategy", "preset"}
_MEMORIES = 10
"""How many times as long as its outer momentum remembers a run is, at least, where that is fitted."""


class OuterConfig(RecipeSection):
    """The outer optimizer of the DiLoCos and of asynchronous strategies: SGD on pseudo-gradients."""

    prefix: ClassVar[str] = "sync.outer."
    learning_rate: float = Field(default=0.7, gt=0, allow_inf_nan=False)
    """Default by strategy."""
    momentum: float = Field(default=0.9, ge=0, lt=1)
    """Default .9, or by strategy."""
    nesterov: bool = True
    """Default on."""
    fit: bool = False
    """Take the two numbers for those of a long run, and go from them towards plain averaging where merges are few or
    close together. Default off."""


class GuardConfig(Section):
    """Bounds on the distance between trunk copies before a merge, relative to the trunk's norm."""

    warn: float = Field(default=0.1, gt=0, allow_inf_nan=False)
    """Distance above which it says so and halves the round. Default .1."""
    refuse: float = Field(default=0.45, gt=0, allow_inf_nan=False)
    """Distance above which nobody merges: every cluster keeps its own trunk and trains on. Default .45."""
    experts: float = Field(default=4.0, gt=0, allow_inf_nan=False)
    """How many times as far apart copies of experts may be, which train on other tokens each. Default 4."""

    @model_validator(mode="after")
    def _order(self) -> GuardConfig:
        if self.warn > self.refuse:
            raise FieldError("warn", f"expected at most refuse = {self.refuse:g}, got {self.warn:g}")
        return self


class SyncConfig(RecipeSection):
    """The `sync` section: how the trunk's copies stay together."""

    prefix: ClassVar[str] = "sync."
    strategy: StrategyName = ALL_REDUCE
    """How: a name of the table of strategies, each of which has defaults of its own. Default allreduce."""
    preset: str | None = None
    """Published settings under a name, `sparseloco` or `streaming_fp4`; other fields given here override them."""
    every: Count = 1
    """H: steps between two syncs of the same parameter. Default by strategy."""
    fragments: Count | None = None
    """Parts of the trunk that are synced one after another. Default: one per layer, 8 at most."""
    overlap: int = Field(default=0, ge=0)
    """Steps (tau) that a fragment's transfer may take, hidden behind training; below every / fragments. Default by
    strategy."""
    mix: float = Field(default=0.0, ge=0, le=1)
    """Weight (alpha) of a cluster's own weights in a merge. Default by strategy."""
    outer: OuterConfig = OuterConfig(learning_rate=1.0, momentum=0.0)
    """The outer optimizer of the DiLoCos and of asynchronous strategies."""
    rounds: Literal["all", "one"] = "all"
    """For butterfly: all log2 C rounds in one sync (exact), or one round per sync (mixing). Default all."""
    early: bool = False
    """Where gradients are summed: those of the upper layers leave while the last backward goes on. Takes every rank 4
    bytes for each parameter of the trunk; ZeRO 1 or 2, no pipeline. Default off."""
    weights: Literal["tokens", "equal"] = "tokens"
    """What a merge weighs clusters by: the tokens each trained on since the last one, or equally. Default tokens."""
    codec: Any = None
    """How contributions look on the wire, a stage or a list of them (`int8`, `[{topk: {k: 64}}, sigma]`). Default none:
    fp32."""
    error_feedback: float | None = Field(default=None, ge=0, le=1)
    """Decay of what a codec lost, added to the next contribution. Required with two bits or less. Default none."""
    quorum: Count = 1
    """For decoupled: how many clusters must have pushed a fragment before it is merged. Default 1."""
    grace: float = Field(default=0.5, ge=0, le=1)
    """For decoupled: part of what is left of `overlap` steps that others get on top of the quorum. Default .5."""
    by_pace: bool = False
    """For decoupled: `every` is the fastest cluster's; slower ones push after fewer steps, so that all push equally
    often. Default off."""
    merge: Literal["rda", "average"] = "rda"
    """For decoupled: `rda` keeps the length of contributions that point apart, `average` does not. Default rda."""
    staleness: Count = 4
    """For parameter_server: how many pushes a cluster may be ahead of the slowest before it has to wait. Default 4."""
    divide_by: Literal["clusters", "contributors"] = "clusters"
    """What the mean of sparse contributions is over, element by element. Default clusters."""
    guard: GuardConfig | None = None
    """Watch over the distance between trunk copies. Default by strategy, mostly off."""
    check_every: int = Field(default=10, ge=0)
    """Compare a checksum of the global copies at every n-th merge; 0 never. Default 10."""

    @classmethod
    def normalize(cls, data: Mapping[str, Any]) -> dict[str, Any]:
        """Also normalize the names of the preset and of the codec's stages."""
        normalized = super().normalize(data)
        if "preset" in data:
            normalized["preset"] = match_case(data["preset"], PRESETS)
        if "codec" in data:
            normalized["codec"] = normalize_codec_case(data["codec"])
        return normalized

    @model_validator(mode="before")
    @classmethod
    def _fill(cls, data: Any) -> Any:
        if not isinstance(data, Mapping):
            return data
        given = cls.normalize(data)
        name = given.get("preset")
        if name is not None:
            if not isinstance(name, str) or name not in PRESETS:
                raise FieldError("preset", f"expected one of {', '.join(PRESETS)}, got {name!r}")
            given = _over(PRESETS[name], given)
            if given["strategy"] != PRESETS[name]["strategy"]:
                raise FieldError("strategy", f"preset {name} is one of {PRESETS[name]['strategy']}")
        strategy = given.get("strategy", ALL_REDUCE)
        if not isinstance(strategy, str) or strategy not in STRATEGIES:
            return given
        known = STRATEGIES[strategy]  # type: ignore[index]
        for field in given:
            if field in cls.model_fields and field not in known.options | _COMMON:
                raise FieldError(field, f"has no effect with strategy {strategy}")
        return _over(known.defaults, given)

    @field_validator("codec")
    @classmethod
    def _is_a_codec(cls, spec: Any) -> Any:
        read_codec(spec)
        return spec

    @model_validator(mode="after")
    def _composes(self) -> SyncConfig:
        codec = read_codec(self.codec)
        if codec.value_bits <= 2 and self.error_feedback is None:
            raise FieldError(
                "error_feedback",
                "required with two bits or less, which ruin training without it; 0.95 is usual",
            )
        if codec.lossless and self.error_feedback is not None:
            raise FieldError("error_feedback", "has no effect without a codec that loses something")
        if self.outer.fit and not self.outer.momentum:
            raise FieldError("outer.fit", "has no effect without outer momentum")
        if self.guard is not None and codec.sparse:
            raise FieldError("guard", "cannot tell how far copies are apart from sparse contributions")
        if "divide_by" in self.model_fields_set and not codec.sparse:
            raise FieldError("divide_by", "has no effect without a sparsifier in the codec")
        for mode, why in (
            (self.is_gradient, "every: 1, which sums gradients"),
            (self.only_mixes, "rounds: one, which has no global copy"),
        ):
            for field in ("weights", "guard", "check_every"):
                if mode and field in self.model_fields_set:
                    raise FieldError(field, f"has no effect with {why}")
        if self.early and not self.is_gradient:
            raise FieldError("early", "has no effect unless gradients are summed: every: 1, rounds: all")
        hidden = self.overlap * (self.fragments or 1)
        if self.overlap and not self.is_asynchronous and hidden >= self.every:
            raise FieldError(
                "overlap",
                f"expected less than every / fragments = {self.every / (self.fragments or 1):g} steps, got "
                f"{self.overlap}: one fragment is under way at a time",
            )
        return self

    def fitted(self, steps: int, inner_momentum: float) -> SyncConfig:
        """The same with the outer optimizer that `outer.fit` comes to in a run of so many steps.

        Momentum m remembers 1 / (1 - m) merges. Of few it would carry the first, large changes on to the end; and what
        the inner optimizer still remembers of the last round must not be carried on twice.
        """
        given = self.outer
        if not given.fit:
            return self
        momentum = min(given.momentum, max(0.0, 1 - _MEMORIES * self.every / steps))
        momentum *= 1 - inner_momentum**self.every
        rate = 1 + (given.learning_rate - 1) * momentum / given.momentum
        found = {"learning_rate": round(rate, 3), "momentum": round(momentum, 3), "fit": False}
        return self.model_copy(update={"outer": given.model_copy(update=found)})

    def build_codec(self) -> Codec:
        """The codec, which encodes; it needs torch."""
        from moe_fragment.codecs import parse_codec

        return parse_codec(self.codec)

    @property
    def traits(self) -> Strategy:
        """The strategy's row in the table of strategies."""
        return STRATEGIES[self.strategy]

    @property
    def is_gradient(self) -> bool:
        """Whether the trunk's gradient is summed in every step, so that copies never differ."""
        return not self.traits.apart and self.rounds == "all" and self.every == 1

    @property
    def is_asynchronous(self) -> bool:
        """Whether clusters wait for nobody, and push and pull in their own time."""
        return self.traits.asynchronous

    @property
    def only_mixes(self) -> bool:
        """Whether clusters mix their copies in pairs, one round in each sync, so that there is no global copy."""
        return self.rounds == "one"

    @property
    def needs_side_rail(self) -> bool:
        """Whether transfers outlast steps or go beside them, which takes rails of their own."""
        return self.is_asynchronous or self.overlap > 0 or self.early


def _over(defaults: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Defaults with what is given on top; sections field by field."""
    merged = dict(defaults)
    for field, value in given.items():
        if isinstance(merged.get(field), dict) and isinstance(value, Mapping) and field != "codec":
            merged[field] = {**merged[field], **value}
        else:
            merged[field] = value
    return merged
