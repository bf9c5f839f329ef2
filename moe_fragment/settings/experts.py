"""The `placement` and `experts` sections of a recipe: expert placement and cross-cluster dispatch."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, field_validator

from moe_fragment.placement.policies import PolicyName
from moe_fragment.schema import Count, Share, Size
from moe_fragment.settings.dispatch_quantization import QUANTIZATION_NAMES, DispatchQuantization, RowLevel
from moe_fragment.settings.replica_formats import ReplicaQuantization
from moe_fragment.settings.spelling import RecipeSection

ExchangeMode = Literal["tokens", "weights", "replicas", "local"]
MASKING_COST = (
    "on granite-3.1-1b-a400m, masking a quarter of the experts raised the loss from 2.50 to 4.20 and masking half to "
    "7.89, and the gradients were unrelated to the true ones"
)
NO_OUTPUTS = (
    "`outputs` is not supported: this mode sends as many bytes as `tokens` but makes every cluster compute the trunk "
    "for the whole batch, so it was never the fastest in benchmarks; use `tokens` or `weights`"
)


class PlacementConfig(RecipeSection):
    """The `placement` section: which cluster holds which expert."""

    prefix: ClassVar[str] = "placement."
    policy: PolicyName = "even"
    """How experts are assigned to clusters: `even`, `capacity` (in proportion to `capacities`), `replicated` (all
    experts on every cluster) or `manual` (from `table`)."""
    capacities: dict[str, float] | None = None
    """Relative number of experts per cluster, for policy `capacity`. Default: each cluster's rank count."""
    table: dict[Any, Any] | None = None
    """Expert ids by cluster, or one such mapping per layer, for policy `manual`."""
    adopted: list[str] = Field(default_factory=list)
    """Names of clusters that are down for a long time. Their experts fail over to the remaining clusters."""
    hand_over: list[str] = Field(default_factory=list)
    """Names of clusters to retire. They copy their experts to a cluster that stays, and the run stops, so that you can
    remove them from the topology. `launch` does this by itself."""
    retire_from_backup: list[str] = Field(default_factory=list)
    """Names of dead clusters that were removed from the topology. Their experts may come from an older backup."""
    reset_experts: list[str] = Field(default_factory=list)
    """Names of clusters whose pinned experts start again from their initial weights if no copy of them is left.
    Otherwise, such a cluster cannot start."""

    @property
    def failed_over(self) -> list[str]:
        """The clusters whose experts have failed over."""
        return self.adopted


class ExpertsConfig(RecipeSection):
    """The `experts` section: how tokens reach experts on other clusters."""

    prefix: ClassVar[str] = "experts."
    exchange: ExchangeMode = "tokens"
    """`tokens` dispatches tokens to remote experts. `weights` gathers the remote experts' weights instead. `replicas`
    computes them from frozen local copies, which their owners refresh in the background. `local` masks them, which
    ruins a pretrained model unless every cluster holds all experts. Evaluation always dispatches tokens."""
    replica_quantization: ReplicaQuantization = "int8"
    """Format in which frozen replicas are stored and sent: `int8` (1.03 bytes per parameter), `int4` (0.63) or `none`
    (the model's precision). LoRA factors and biases use `int8` instead of `int4`."""
    replica_refresh_every: Count | None = None
    """Steps between two updates of each frozen replica, for `exchange: replicas`. Default: 10 with gradient
    all-reduce, and otherwise `sync.every`, but at least 10 with `overlapped_local_sgd`."""
    on_cluster_loss: Literal["replicas", "wait", "mask"] = "replicas"
    """What the remaining clusters do about a lost cluster's experts. `replicas` serves them from frozen copies, and
    waits if none exists or fits in memory. `wait` saves and pauses until the cluster returns. `mask` trains on without
    them, which ruins a pretrained model."""
    exchange_every: Count = 1
    """Use remote experts only in every n-th step, and route locally in the steps between."""
    link_bytes: Size | None = Field(default=None, ge=1)
    """Maximum token traffic per training step, link and direction, such as 500 MB. The remote dispatches that
    contribute least to a token are dropped. Default: no limit."""
    link_share: Share | None = None
    """Maximum token traffic as a fraction of what a link can carry during one step. Default: no limit."""
    home_bias: float = Field(default=0.0, ge=0, le=10, allow_inf_nan=False)
    """Bias added to the router logits of local experts to reduce token traffic. It affects only the top-k selection
    during training, and requires the FragmentMoe architecture."""
    rows: RowLevel = "exact"
    """Wire formats of dispatch and combine during training. `int8_bf16`, `int8` (for both) and `int4_int8` send 3/4,
    1/2 and 2/5 of the bytes of bf16; `none` keeps the model's precision."""
    interleave: Count = 1
    """Number of parts into which each micro-batch is split, so that one computes while another waits for its
    all-to-all. More parts hide longer waits but make the matmuls smaller."""
    ahead: bool = False
    """Run the next micro-batch's forward pass while the current backward pass waits for communication. Requires ZeRO 1
    or 2 without a pipeline."""
    defer: int = Field(default=0, ge=0, strict=True)
    """Maximum number of layers whose expert weight gradients are postponed until the rank would wait for an all-to-all
    or the trunk all-reduce. Requires ZeRO 1 or 2 without a pipeline."""
    local_parallel: bool | dict[str, list[Annotated[float, Field(gt=0, allow_inf_nan=False)]]] = False
    """Shard a cluster's experts over its ranks (in a pipeline, over the ranks of a stage) instead of keeping all of
    them on every rank. A mapping lists each rank's relative share, by cluster. Has no effect on a single rank."""
    kernel: Literal["auto", "grouped_mm", "triton", "sonicmoe", "batched_mm"] = "auto"
    """Kernel for the experts' matmuls. `auto` uses `triton` for 16-bit weights on NVIDIA GPUs from Ampere on, except
    where torch's `grouped_mm` is fused, and `grouped_mm` otherwise. `sonicmoe` needs Hopper or later.
    `batched_mm` copies weights for every token and is for debugging."""

    @property
    def traffic_budget(self) -> int | None:
        """The limit on token traffic, in bytes per step, link and direction."""
        return self.link_bytes

    @property
    def traffic_budget_fraction(self) -> float | None:
        """The limit on token traffic, as a fraction of a link's capacity."""
        return self.link_share

    @property
    def locality_bias(self) -> float:
        """The bias that is added to the router logits of local experts."""
        return self.home_bias

    @property
    def dispatch_quantization(self) -> DispatchQuantization:
        """The wire formats of dispatch and combine."""
        return QUANTIZATION_NAMES[self.rows]

    @property
    def overlap_forward_backward(self) -> bool:
        """Whether the next forward pass overlaps with the current backward pass."""
        return self.ahead

    @property
    def delay_wgrad(self) -> int:
        """The maximum number of layers whose expert weight gradients are postponed."""
        return self.defer

    @property
    def expert_parallel(self) -> bool | dict[str, list[float]]:
        """Whether a cluster's experts are sharded over its ranks, or each rank's share by cluster."""
        return self.local_parallel

    @field_validator("kernel", mode="before")
    @classmethod
    def _reject_deepgemm(cls, value: Any) -> Any:
        if value == "deepgemm":
            raise ValueError("`deepgemm` has no backward pass in transformers; use `sonicmoe` or `auto`")
        return value

    @field_validator("exchange", mode="before")
    @classmethod
    def _reject_outputs(cls, value: Any) -> Any:
        if value == "outputs":
            raise ValueError(NO_OUTPUTS)
        return value

    @property
    def masks_lost_experts(self) -> bool:
        """Whether training continues without a lost cluster's experts, rather than with frozen replicas of them."""
        return self.exchange == "local" or self.on_cluster_loss == "mask"

    @property
    def uses_remote_experts(self) -> bool:
        """Whether forward and backward passes communicate with other clusters to use their experts.

        This is true if tokens are sent to those experts, or if the experts' weights are fetched.
        """
        return self.exchange in ("tokens", "weights")

    @property
    def is_limited(self) -> bool:
        """Whether `experts.traffic_budget` or `experts.traffic_budget_fraction` limits cross-cluster token traffic."""
        return self.traffic_budget is not None or self.traffic_budget_fraction is not None

    @property
    def local_routing_setting(self) -> str | None:
        """The setting that keeps tokens from being routed to other clusters, or None if there is none.

        The value is text for error messages, such as "experts.exchange: local". A setting that affects only some steps
        also counts.
        """
        if self.exchange_every > 1:
            return f"experts.exchange_every: {self.exchange_every}"
        return "experts.exchange: local" if self.exchange == "local" else None
