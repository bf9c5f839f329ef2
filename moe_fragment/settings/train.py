"""The `train` section of a recipe: run length, batch size, optimizer, checkpoints and trackers."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any, ClassVar, Literal

from pydantic import Field, ValidationInfo, field_validator, model_validator

from moe_fragment.schema import NAME, Count, Duration, FieldError, Section
from moe_fragment.settings.data import Weight
from moe_fragment.settings.spelling import RecipeSection

OptimizerName = Literal["adamw", "muon"]
MUON_MOMENTUM = 0.95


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


class ReplayConfig(RecipeSection):
    """A step of another run that this one takes again."""

    prefix: ClassVar[str] = "train.replay."
    of: str = Field(pattern=NAME)
    """Name of that run, whose directory is in the same `out`. Required."""
    step: Count
    """Which step, counted from 1. Required."""
    elsewhere: bool = False
    """Have each cluster compute the next one's micro-batches in it. Default off."""
    stop_before: bool = False
    """Save and end just before it, to go on with another recipe. Default off."""


class TrainConfig(RecipeSection):
    """The `train` section."""

    prefix: ClassVar[str] = "train."
    requires_length: ClassVar[bool] = True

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
        if self.requires_length and not self.steps and not self.epochs:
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


class ScriptTrainConfig(TrainConfig):
    """The `train` section for a user's script. `steps` and `batch` are 0 until the script provides them."""

    requires_length: ClassVar[bool] = False
    batch: Count = 0
