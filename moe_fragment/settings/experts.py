"""The `placement` and `experts` sections of a recipe: expert placement and cross-cluster dispatch."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from moe_fragment.placement.policies import PolicyName
from moe_fragment.schema import Count, FieldError, Share, Size
from moe_fragment.settings.dispatch_quantization import RowLevel
from moe_fragment.settings.spelling import RecipeSection

ExchangeMode = Literal["tokens", "weights", "local"]
NO_OUTPUTS = (
    "outputs is not offered: it sends as many bytes as tokens do, and every cluster computes the trunk for the whole "
    "batch, so that no fleet was faster with it; take tokens or weights"
)


class PlacementConfig(RecipeSection):
    """The `placement` section: which cluster holds which expert."""

    prefix: ClassVar[str] = "placement."
    policy: PolicyName = "even"
    """`even`, `capacity` (by ranks, or by `capacities`), `replicated` (all experts on every cluster) or `manual` (by
    `table`). Default even."""
    capacities: dict[str, float] | None = None
    """Cluster to weight, for `capacity`. Default: ranks."""
    table: dict[Any, Any] | None = None
    """Cluster to expert ids, or layer to such a mapping, for `manual`."""
    adopted: list[str] = Field(default_factory=list)
    """Clusters whose own experts the others hold too, because these clusters are gone for long. Default none."""


class ExpertsConfig(RecipeSection):
    """The `experts` section: how tokens and experts of different clusters meet."""

    prefix: ClassVar[str] = "experts."
    exchange: ExchangeMode = "tokens"
    """`tokens`: they travel to the experts. `weights`: experts travel to them. `local`: nothing travels, and routing is
    restricted to the experts of a token's cluster. In an evaluation tokens travel. Default tokens."""
    exchange_every: Count = 1
    """Steps from one in which tokens travel to the next; those between are as under `local`. Default 1."""
    link_bytes: Size | None = Field(default=None, ge=1)
    """What tokens may take of each link in a step, each way, while training, such as 500 MB. Trips that add least to a
    token are left out. Default: all that they ask for."""
    link_share: Share | None = None
    """The same as a share of what the link carries in the time of a step. Default: all."""
    home_bias: float = Field(default=0.0, ge=0, le=10, allow_inf_nan=False)
    """Added to the router's logits of the experts in a token's own cluster, while training and for the choice alone, so
    that fewer tokens travel; of FragmentMoe only. Default 0."""
    rows: RowLevel = "exact"
    """In how many bits the vectors of tokens travel while training: `exact` as the model computes them; `safe`, `half`
    and `deep` rounded, in 3/4, 1/2 and 2/5 of the bytes that bf16 takes. Default exact."""
    interleave: Count = 1
    """Parts of each micro-batch that take turns: while the tokens of one are on their way, another computes. More parts
    fill longer waits; each computes less at once. Default 1."""
    ahead: bool = False
    """Whether the next micro-batch goes forward while the gradients of this one are on their way.
    Under ZeRO 1 and 2, without a pipeline. Default off."""
    defer: int = Field(default=0, ge=0, strict=True)
    """Of how many layers of a micro-batch experts may put off the gradients of their weights, to compute them where a
    rank would wait for tokens or for the trunk's sum. Under ZeRO 1 and 2, without a pipeline. Default 0."""
    local_parallel: bool | dict[str, list[Annotated[float, Field(gt=0, allow_inf_nan=False)]]] = False
    """Whether a cluster's experts are spread over its ranks, each on one, and tokens travel inside the cluster too;
    otherwise every rank has all of them. Or: cluster to its ranks' shares of the experts, relative to each other. In a
    pipeline it is the ranks of a stage that share its experts. One rank has nobody to share with. Default false."""

    @field_validator("exchange", mode="before")
    @classmethod
    def _is_offered(cls, value: Any) -> Any:
        if value == "outputs":
            raise ValueError(NO_OUTPUTS)
        return value

    @model_validator(mode="after")
    def _has_exchanges(self) -> ExpertsConfig:
        if self.exchange == "local" and self.exchange_every > 1:
            raise FieldError(
                "exchange_every", "has no effect with exchange: local, where tokens travel in no step"
            )
        return self

    @model_validator(mode="after")
    def _waits(self) -> ExpertsConfig:
        for field, is_on in (
            ("interleave", self.interleave > 1),
            ("ahead", self.ahead),
            ("defer", self.defer),
        ):
            if is_on and self.exchange != "tokens":
                raise FieldError(
                    field, f"has no effect with exchange: {self.exchange}, where no token is waited for"
                )
        return self

    @model_validator(mode="after")
    def _rows_travel(self) -> ExpertsConfig:
        if self.rows != "exact" and self.exchange != "tokens":
            raise FieldError(
                "rows",
                f"expected exact with exchange: {self.exchange}, where no token travels, got {self.rows}",
            )
        return self

    @model_validator(mode="after")
    def _one_limit(self) -> ExpertsConfig:
        for name in ("link_bytes", "link_share", "home_bias"):
            if getattr(self, name) and self.exchange != "tokens":
                raise FieldError(
                    name, f"has no effect with exchange: {self.exchange}, where tokens take nothing"
                )
        if self.link_bytes is not None and self.link_share is not None:
            raise FieldError("link_share", "expected only one of link_bytes and link_share")
        return self

    @property
    def is_limited(self) -> bool:
        """Whether tokens may not take all that they ask for of the links."""
        return self.link_bytes is not None or self.link_share is not None

    @property
    def staying(self) -> str | None:
        """The setting by which there are steps in which tokens stay in their cluster; None if they never do."""
        if self.exchange_every > 1:
            return f"experts.exchange_every: {self.exchange_every}"
        return "experts.exchange: local" if self.exchange == "local" else None
