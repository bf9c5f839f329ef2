"""The `train` section of a recipe: run length, batch size, optimizer, checkpoints and trackers."""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import Any, ClassVar, Literal

from pydantic import Field, ValidationInfo, field_validator, model_validator

from moe_fragment.schema import NAME, Count, Duration, FieldError, Section
from moe_fragment.settings.data import Weight
from moe_fragment.settings.objectives import ObjectiveName
from moe_fragment.settings.spelling import RecipeSection

OptimizerName = Literal["adamw", "muon"]
MUON_MOMENTUM = 0.95
DPO_BETA = 0.1
DECAY_DIVISOR = 5
"""By default, the schedule `wsd` decays during the last fifth of a run."""
SAMPLE_PROMPTS = 4
"""The number of held-out prompts that `train.sample_tokens` answers."""

# Training and the planner both use these values.
MIN_INTERVAL_S, MAX_INTERVAL_S = 15.0, 600.0
"""Limits of the default checkpoint interval."""
FRACTION_AT_RISK = 0.25
"""The default checkpoint interval as a fraction of the training time so far, so that short runs also save."""
MAX_OVERHEAD = 0.05
"""The default checkpoint interval is stretched until saving takes at most this fraction of the training time."""
MAX_WHOLE_LOGITS = 2**23
"""The loss of a micro-batch with at most this many logits (32 MB in fp32) is not chunked, which saves recomputation."""
MAX_KEPT_LOGITS = 2**28
"""The most logits of a micro-batch that a compiled run keeps for the backward pass instead of recomputing them."""
LOGIT_CHUNKS = 16
"""The number of vocabulary chunks in which the loss of a larger micro-batch is computed."""


def gradient_chunk(*, on_cpu: bool) -> int:
    """Return how many gradient elements ZeRO-1 reduces at a time."""
    return 2**18 if on_cpu else 2**25


def muon_stack(*, on_cpu: bool) -> int:
    """Return how many elements a rank orthogonalizes at a time, unless a single matrix is larger."""
    return 2**18 if on_cpu else 2**25


class TrackersConfig(Section):
    """The `train.trackers` section: external services that receive each cluster's metrics."""

    wandb: str | None = Field(default=None, min_length=1)
    """Weights & Biases project to log to, with one run per cluster."""
    prometheus: str | int | None = None
    """Port or `HOST:PORT` of the first cluster's Prometheus endpoint; further clusters use the following ports."""

    @field_validator("prometheus")
    @classmethod
    def _check_port(cls, value: str | int | None) -> str | int | None:
        port = str(value).rpartition(":")[2]
        if value is not None and not (port.isdecimal() and 0 < int(port) < 65536):
            raise ValueError(f"expected a port such as 9464, or 'host:port', got {value!r}")
        return value

    @field_validator("wandb", "prometheus")
    @classmethod
    def _check_installed(cls, value: Any, info: ValidationInfo) -> Any:
        package = {"prometheus": "prometheus_client"}.get(str(info.field_name), str(info.field_name))
        if value is not None and find_spec(package) is None:
            raise ValueError(f"needs the {package} package: pip install {package}")
        return value


class ReplayConfig(RecipeSection):
    """The `train.replay` section: repeat one step of another run to diagnose it."""

    prefix: ClassVar[str] = "train.replay."
    of: str = Field(pattern=NAME)
    """Name of the run to replay. Its run directory must be inside this recipe's `out` directory."""
    step: Count
    """Step to replay, counted from 1."""
    elsewhere: bool = False
    """Let each cluster compute the next cluster's micro-batches in the replayed step, to expose faulty hardware."""
    stop_before: bool = False
    """Save a checkpoint and stop just before the step to replay, so that another recipe can resume from there."""

    @property
    def run(self) -> str:
        """The name of the run to replay."""
        return self.of

    @property
    def rotate_clusters(self) -> bool:
        """Whether each cluster computes the next cluster's micro-batches."""
        return self.elsewhere


class BranchConfig(Section):
    """The `train.branch` section: start from the weights, optimizer state and data position of another run."""

    run: str = Field(pattern=NAME)
    """Name of the other run. Each site finds it in this recipe's `out` directory, or else in `train.remote_storage`."""
    step: Count
    """Step of its checkpoint."""


class TrainConfig(RecipeSection):
    """The `train` section: run length, batch size, optimizer, checkpoints and trackers."""

    prefix: ClassVar[str] = "train."
    requires_length: ClassVar[bool] = True

    steps: Count = 0  # with `epochs`, 0 until the data is counted; see `settings.epochs`
    """Optimizer steps of the whole run. Required unless `epochs` is given."""
    epochs: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    """Train until every dataset has been read this many times; fractions are allowed. An alternative to `steps`."""
    batch: Count
    """Global batch size: sequences per optimizer step, summed over all clusters."""
    shares: dict[str, Weight] | Literal["auto"] | None = None
    """Relative share of the global batch per cluster; 0 is allowed. `auto` keeps rebalancing by measured speed, so that
    heterogeneous clusters finish a step together. Default: in proportion to rank counts."""
    keep_batch: bool = False
    """Redistribute a lost cluster's share instead of shrinking the global batch. Steps then take longer and need memory
    for larger micro-batches."""
    accumulation: Count = 1
    """Micro-batches per optimizer step, the same on every rank."""
    overlap: Literal["manual", "auto"] = "manual"
    """`auto` turns on `experts.interleave`, `experts.overlap_forward_backward`, `experts.delay_wgrad` and
    `sync.overlap_grad_reduce` (except in a pipeline) where the configuration allows them; explicit values win. This
    hides slow links, but needs more memory and can cost time on fast links."""
    optimizer: OptimizerName = "adamw"
    """`adamw`, or `muon` for the weight matrices of layers and experts with AdamW for all other parameters. The same
    learning rate and weight decay suit both."""
    learning_rate: float = Field(default=3e-4, gt=0, allow_inf_nan=False)
    """Peak learning rate."""
    min_learning_rate: float = Field(default=0.0, ge=0, allow_inf_nan=False)
    """Learning rate at the end of the schedule."""
    warmup_steps: int = Field(default=0, ge=0)
    """Steps of linear warm-up."""
    schedule: Literal["cosine", "linear", "constant", "wsd"] = "cosine"
    """Shape of the decay from `learning_rate` to `min_learning_rate` over the run. `wsd` (warm-up, stable, decay) is
    constant until the last `decay_steps`, and then linear, so the run's length can change until then."""
    decay_steps: Count | None = None
    """Steps of the final decay with schedule `wsd`. Default: a fifth of the run."""
    betas: tuple[float, float] = (0.9, 0.95)
    """AdamW's beta1 and beta2."""
    muon_momentum: float = Field(default=MUON_MOMENTUM, ge=0, lt=1)
    """Momentum of the Muon optimizer."""
    eps: float = Field(default=1e-8, gt=0, allow_inf_nan=False)
    """Epsilon of AdamW."""
    weight_decay: float = Field(default=0.1, ge=0, allow_inf_nan=False)
    """Weight decay of matrices, not of norms and biases."""
    clip_norm: float = Field(default=1.0, ge=0, allow_inf_nan=False)
    """Clip the global gradient norm to this value, counting the trunk and each expert once; 0 disables clipping."""
    objective: ObjectiveName | None = None
    """`sft`: cross-entropy of the next token, for fine-tuning and pretraining. `dpo`: direct preference optimization,
    which reads every dataset as pairs. Default: `dpo` if the datasets have `format: preference`, otherwise `sft`."""
    dpo_beta: float = Field(default=DPO_BETA, gt=0, allow_inf_nan=False)
    """DPO's beta. A higher value keeps the model closer to the initial one."""
    eval_every: int = Field(default=0, ge=0)
    """Steps between evaluations; 0 evaluates only at the end, which every run does."""
    sample_tokens: int = Field(default=0, ge=0)
    """At each evaluation, answer four held-out prompts greedily with up to this many tokens; 0 generates nothing.
    `moe-fragment status` and the report show the answers."""
    early_stopping_patience: Count | None = None
    """End the run after this many evaluations in a row without a lower validation loss. At most one evaluation per
    sync interval counts. Default: train to the end."""
    checkpoint_every: int | None = Field(default=None, ge=0)
    """Steps between checkpoints; 0 saves at the end only. Default: by elapsed time, see `checkpoint_interval`."""
    checkpoint_interval_s: Duration | None = Field(default=None, alias="checkpoint_interval")
    """Training time between checkpoints. Without this and `checkpoint_every`, the interval grows from 15 s to 10 min,
    and is stretched so that saving takes at most 5 % of the time."""
    keep_checkpoints: Count = 2
    """Number of checkpoints to retain, besides those that a resume may need. The default leaves a spare, because a
    crash can damage the newest."""
    keep_milestones: int = Field(default=0, ge=0)
    """Number of older checkpoints to retain as well, at distances that grow with their age."""
    keep_best_checkpoint: bool = True
    """Save each step whose validation loss is the lowest so far, and keep the best one for `export --step best`."""
    resume_step: int | None = Field(default=None, ge=1)
    """Roll back to this step, one of those that `moe-fragment status` lists, and set newer checkpoints aside. A restart
    with the same settings continues from there instead of rolling back again. Default: the newest step."""
    skip_batches: tuple[Count, Count] | None = None
    """Pass over the batches of these steps, `[first, last]`, and count them as untrained. Step `first` gets the batch
    that follows them. Checkpoints record this. `moe-fragment rollback --skip` sets it."""
    remote_storage: str | None = Field(default=None, min_length=1)
    """Upload checkpoints and logs to the folder `name` below this `s3://bucket/prefix`, absolute path or fsspec URL,
    and resume from there if a disk is lost. They are encrypted if the fleet's secret is provided."""
    max_skipped_steps: Count = 10
    """Number of consecutive steps that may be skipped for NaN or infinite values before the run stops. A cluster that
    takes its steps without its peers leaves instead."""
    skip_spikes: bool = False
    """Skip a step whose loss or gradient norm is far above those of the last 128. With local steps, the clusters
    have no common gradient, and nothing is skipped."""
    seed: int = Field(default=0, ge=0, lt=2**31)
    """Seed for dropout and other randomness during training."""
    only_measure: bool = False
    """Profile clusters and links instead of training. `moe-fragment profile` sets this."""
    replay: ReplayConfig | None = None
    """Replay one step of another run and stop. `moe-fragment diagnose --replay` sets this."""
    branch: BranchConfig | None = None
    """Start from a checkpoint of another run. `moe-fragment cooldown` sets this."""
    trackers: TrackersConfig = TrackersConfig()
    """External services that receive each cluster's metrics."""
    tensorboard: bool = False
    """Also write each cluster's metrics as TensorBoard events, next to its run log."""

    @property
    def global_batch_size(self) -> int:
        """The number of sequences per optimizer step, summed over all clusters."""
        return self.batch

    @property
    def keep_global_batch_size(self) -> bool:
        """Whether a lost cluster's share of the batch is redistributed."""
        return self.keep_batch

    @property
    def gradient_accumulation_steps(self) -> int:
        """The number of micro-batches per optimizer step."""
        return self.accumulation

    @property
    def max_grad_norm(self) -> float:
        """The limit on the global gradient norm, or 0 for none."""
        return self.clip_norm

    @property
    def profile_only(self) -> bool:
        """Whether the run profiles clusters and links instead of training."""
        return self.only_measure

    @property
    def checkpoints_by_time(self) -> bool:
        """Whether elapsed time triggers checkpoints."""
        return self.checkpoint_every is None or self.checkpoint_interval_s is not None

    @property
    def saves_best(self) -> bool:
        """Whether an evaluation can trigger a checkpoint. It cannot in a run that saves at the end only."""
        return self.keep_best_checkpoint and bool(self.checkpoint_every or self.checkpoints_by_time)

    @property
    def best_checkpoints(self) -> int:
        """The further checkpoints that `eval_every` adds to a disk: the best one, and the one that it replaces."""
        return 2 if self.saves_best and self.eval_every else 0

    @property
    def is_diagnostic(self) -> bool:
        """Whether this is a profiling run or a replay of one step of another run.

        Such runs do not train to completion and save no final checkpoint.
        """
        return self.profile_only or self.replay is not None

    @field_validator("betas")
    @classmethod
    def _check_betas(cls, value: tuple[float, float]) -> tuple[float, float]:
        if not all(0 <= beta < 1 for beta in value):
            raise ValueError(f"expected two numbers in the range [0, 1), got {list(value)}")
        return value

    @field_validator("remote_storage")
    @classmethod
    def _check_remote_storage(cls, value: str | None) -> str | None:
        # A mistyped URL would otherwise be a directory on the very disk that may be lost.
        if value is not None and not re.match(r"[a-z][a-z\d+]*://[^/\s]|(file://)?/[^/]|~", value):
            raise ValueError(f"expected a URL such as s3://bucket/prefix, or an absolute path, got {value!r}")
        return value

    @field_validator("tensorboard")
    @classmethod
    def _check_tensorboard(cls, value: bool) -> bool:
        if value and find_spec("tensorboard") is None:
            raise ValueError("needs the tensorboard package: pip install tensorboard")
        return value

    @model_validator(mode="after")
    def _check_combinations(self) -> TrainConfig:
        if self.steps and self.epochs:
            raise FieldError("epochs", "expected only one of steps and epochs, got both")
        if self.requires_length and not self.steps and not self.epochs:
            raise FieldError("steps", "required, but not given; set it or train.epochs")
        if self.requires_length and self.early_stopping_patience and not self.eval_every:
            raise FieldError(
                "early_stopping_patience", "has no effect without evaluations; set train.eval_every"
            )
        if self.min_learning_rate > self.learning_rate:
            raise FieldError(
                "min_learning_rate",
                f"expected at most learning_rate = {self.learning_rate}, got {self.min_learning_rate}",
            )
        if self.skip_batches is not None and self.skip_batches[0] > self.skip_batches[1]:
            raise FieldError(
                "skip_batches", f"expected [first, last] in this order, got {[*self.skip_batches]}"
            )
        if self.decay_steps is not None and self.schedule != "wsd":
            raise FieldError(
                "decay_steps",
                f"has no effect with schedule {self.schedule}; remove it, or set train.schedule: wsd",
            )
        if self.muon_momentum != MUON_MOMENTUM and self.optimizer != "muon":
            raise FieldError(
                "muon_momentum",
                f"has no effect with optimizer {self.optimizer}; remove it, or set train.optimizer: muon",
            )
        return self

    @property
    def momentum(self) -> float:
        """The momentum that applies to most parameters: Muon's momentum, or AdamW's beta1."""
        return self.muon_momentum if self.optimizer == "muon" else self.betas[0]


class ScriptTrainConfig(TrainConfig):
    """The `train` section for a user's script. The script provides the steps and the batch size later."""

    requires_length: ClassVar[bool] = False
    batch: Count = 0
