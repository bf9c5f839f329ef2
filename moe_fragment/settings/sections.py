"""The sections of a recipe that have no module of their own: placement, experts, DeepSpeed, training.

Each refuses what is wrong within it; what goes together with other sections is checked by `Recipe`.
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Annotated, Any, Literal

from pydantic import Field, ValidationInfo, field_validator, model_validator

from moe_fragment.placement.policies import PolicyName
from moe_fragment.schema import NAME, Count, Duration, FieldError, Section, Share, Size
from moe_fragment.settings.data import Weight
from moe_fragment.settings.dispatch_quantization import RowLevel
from moe_fragment.settings.model import ModelConfig as ModelConfig

OptimizerName = Literal["adamw", "muon"]
MUON_MOMENTUM = 0.95
ExchangeMode = Literal["tokens", "weights", "local"]
NO_OUTPUTS = (
    "outputs is not offered: it sends as many bytes as tokens do, and every cluster computes the trunk for the whole "
    "batch, so that no fleet was faster with it; take tokens or weights"
)


class PlacementConfig(Section):
    """The `placement` section: which cluster holds which expert."""

    policy: PolicyName = "even"
    """`even`, `capacity` (by ranks, or by `capacities`), `replicated` (all experts on every cluster) or `manual` (by
    `table`). Default even."""
    capacities: dict[str, float] | None = None
    """Cluster to weight, for `capacity`. Default: ranks."""
    table: dict[Any, Any] | None = None
    """Cluster to expert ids, or layer to such a mapping, for `manual`."""
    adopted: list[str] = Field(default_factory=list)
    """Clusters whose own experts the others hold too, because these clusters are gone for long. Default none."""


class ExpertsConfig(Section):
    """The `experts` section: how tokens and experts of different clusters meet."""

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


class DeepSpeedConfig(Section):
    """The `deepspeed` section: a DeepSpeed configuration (file or mapping), and other ones for single clusters."""

    config: str | dict[str, Any]
    """What every cluster uses that has none of its own. Required."""
    clusters: dict[str, str | dict[str, Any]] = Field(default_factory=dict)
    """Cluster to a configuration of its own; all clusters compute in the same precision. Default none."""


class TrackersConfig(Section):
    """Who is told each cluster's scalars besides its log."""

    wandb: str | None = Field(default=None, min_length=1)
    """Project of Weights & Biases, with a run for each cluster. Default none."""
    prometheus: str | int | None = None
    """Port, or `HOST:PORT`, of a page that Prometheus reads; the next clusters take the next ports. Default none."""

    @field_validator("prometheus")
    @classmethod
    def _is_a_port(cls, value: str | int | None) -> str | int | None:
        port = str(value).rpartition(":")[2]
        if value is not None and not (port.isdecimal() and 0 < int(port) < 65536):
            raise ValueError(f"expected a port such as 9464, or 'host:port', got {value!r}")
        return value

    @field_validator("wandb", "prometheus")
    @classmethod
    def _is_here(cls, value: Any, info: ValidationInfo) -> Any:
        package = {"prometheus": "prometheus_client"}.get(str(info.field_name), str(info.field_name))
        if value is not None and find_spec(package) is None:
            raise ValueError(f"needs the {package} package: pip install 'moe_fragment[{info.field_name}]'")
        return value


class ReplayConfig(Section):
    """A step of another run that this one takes again."""

    of: str = Field(pattern=NAME)
    """Name of that run, whose directory is in the same `out`. Required."""
    step: Count
    """Which step, counted from 1. Required."""
    elsewhere: bool = False
    """Have each cluster compute the next one's micro-batches in it. Default off."""
    stop_before: bool = False
    """Save and end just before it, to go on with another recipe. Default off."""


class TrainConfig(Section):
    """The `train` section."""

    steps: Count = 0  # with `epochs`, 0 until the data is counted; see `settings.epochs`
    """Optimizer steps of the whole run. Required unless `epochs` is given."""
    epochs: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Train until every domain has been read this many times; fractions are allowed. Default: `steps` decides."""
    batch: Count
    """Sequences per step over the whole fleet."""
    shares: dict[str, Weight] | Literal["auto"] | None = None
    """Cluster to its part of the batch, relative to the others; 0 is allowed. `auto`: by how fast each computes, as is
    measured all the time, so that unequal clusters finish their steps together. Default: by ranks."""
    keep_batch: bool = False
    """Where a cluster is missing, have the others read its share too, so that steps keep their size. They take longer,
    and need memory for larger micro-batches. Default: steps are smaller meanwhile."""
    accumulation: Count = 1
    """Micro-batches per step, the same on every rank. Default 1."""
    optimizer: OptimizerName = "adamw"
    """`adamw`, or `muon` for the matrices inside the layers, experts included, AdamW for the rest; the learning rate
    and weight decay of one suit the other. Default adamw."""
    learning_rate: float = Field(default=3e-4, gt=0, allow_inf_nan=False)
    """Peak learning rate. Default 3e-4."""
    min_learning_rate: float = Field(default=0.0, ge=0, allow_inf_nan=False)
    """Where the schedule ends. Default 0."""
    warmup_steps: int = Field(default=0, ge=0)
    """Steps of linear warm-up. Default 0."""
    schedule: Literal["cosine", "linear", "constant"] = "cosine"
    """How the learning rate goes from the peak to the end, over `steps`. Default cosine."""
    betas: tuple[float, float] = (0.9, 0.95)
    """The two betas of AdamW. Default (.9, .95), usual for language models."""
    muon_momentum: float = Field(default=MUON_MOMENTUM, ge=0, lt=1)
    """Of the matrices that Muon moves. Default .95."""
    eps: float = Field(default=1e-8, gt=0, allow_inf_nan=False)
    """Epsilon of AdamW. Default 1e-8."""
    weight_decay: float = Field(default=0.1, ge=0, allow_inf_nan=False)
    """Weight decay of matrices, not of norms and biases. Default .1."""
    clip_norm: float = Field(default=1.0, ge=0, allow_inf_nan=False)
    """Largest gradient norm of the whole model (trunk once, each expert once); 0 for none. Default 1."""
    eval_every: int = Field(default=0, ge=0)
    """Evaluate each that many steps, and at the end; 0 for the end only. Default 0."""
    checkpoint_every: int | None = Field(default=None, ge=0)
    """Steps between checkpoints; 0 saves at the end only. Default: by elapsed time, see `checkpoint_interval`."""
    checkpoint_interval_s: Duration | None = Field(default=None, alias="checkpoint_interval")
    """Training time between checkpoints. Without this and `checkpoint_every`, the interval grows from 15 s to 10 min,
    and is stretched so that saving takes at most 5 % of the time."""
    keep_checkpoints: Count = 2
    """How many to keep; the newest that all clusters are known to have stays in any case. Default 2: one may be damaged
    by whatever ended the run."""
    max_skipped_steps: Count = 10
    """How many steps in a row may be given up for non-finite numbers before the run stops. Default 10."""
    seed: int = Field(default=0, ge=0, lt=2**31)
    """Seed of dropout and everything else that draws random numbers while training. Default 0."""
    only_measure: bool = False
    """Measure clusters and links instead of training, as `moe-fragment profile` does. Default off."""
    replay: ReplayConfig | None = None
    """Take a step of another run again and end, as `moe-fragment diagnose --replay` does. Default none."""
    trackers: TrackersConfig = TrackersConfig()
    """Who is told each cluster's scalars besides its log."""
    tensorboard: bool = False
    """Write the scalars of each cluster's log as TensorBoard events too, beside it. Default off."""

    @property
    def checkpoints_by_time(self) -> bool:
        """Whether elapsed time triggers checkpoints."""
        return self.checkpoint_every is None or self.checkpoint_interval_s is not None

    @property
    def is_trial(self) -> bool:
        """Whether the run is through without its last step and checkpoint: it measures, or replays."""
        return self.only_measure or self.replay is not None

    @field_validator("betas")
    @classmethod
    def _betas(cls, value: tuple[float, float]) -> tuple[float, float]:
        if not all(0 <= beta < 1 for beta in value):
            raise ValueError(f"expected two numbers from 0 up to, not including, 1, got {list(value)}")
        return value

    @field_validator("tensorboard")
    @classmethod
    def _tensorboard_is_here(cls, value: bool) -> bool:
        if value and find_spec("tensorboard") is None:
            raise ValueError("needs the tensorboard package: pip install 'moe_fragment[tensorboard]'")
        return value

    @model_validator(mode="after")
    def _has_one_length(self) -> TrainConfig:
        if self.steps and self.epochs:
            raise FieldError("epochs", "expected only one of steps and epochs")
        if not self.steps and not self.epochs:
            raise FieldError("steps", "required, but not given; set it or train.epochs")
        return self

    @model_validator(mode="after")
    def _schedule_fits(self) -> TrainConfig:
        if self.min_learning_rate > self.learning_rate:
            raise FieldError("min_learning_rate", f"expected at most learning_rate = {self.learning_rate}")
        return self

    @model_validator(mode="after")
    def _has_muon(self) -> TrainConfig:
        if self.muon_momentum != MUON_MOMENTUM and self.optimizer != "muon":
            raise FieldError("muon_momentum", f"has no effect with optimizer: {self.optimizer}")
        return self

    @property
    def momentum(self) -> float:
        """Of most parameters, whichever optimizer moves them."""
        return self.muon_momentum if self.optimizer == "muon" else self.betas[0]
