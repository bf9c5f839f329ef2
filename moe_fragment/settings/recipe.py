"""A recipe: everything that decides a training run, in one YAML file.

Its sections are classes of the modules beside this one, each of which knows what is wrong within it. This one reads the
file, the topology and the DeepSpeed configurations that it names (looked up beside it; other paths are the running
process's) and the overrides, and refuses sections that do not go together before any process starts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import Field, PrivateAttr, ValidationError, ValidationInfo, field_validator

from moe_fragment.placement import Placement, PlacementError, adopt, place_experts
from moe_fragment.schema import (
    NAME,
    ConfigError,
    Section,
    dump_yaml,
    explain,
    load_yaml,
    parse_yaml,
)
from moe_fragment.settings.cross_cluster_pipeline import ChainConfig
from moe_fragment.settings.data import BYTES, PATH_FIELDS, DataConfig
from moe_fragment.settings.deepspeed import (
    MEASURED,
    check_deepspeed_config,
    is_bf16,
    offloads,
    partition_method,
    pipeline_stages,
)
from moe_fragment.settings.deepspeed_auto import resolve_config, written_config
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.settings.files import read_recipe
from moe_fragment.settings.sections import (
    DeepSpeedConfig,
    ExpertsConfig,
    ModelConfig,
    PlacementConfig,
    TrainConfig,
)
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.shipped import find
from moe_fragment.topology import Topology

_COPY_SHARE = 0.1


class Recipe(Section):
    """A recipe, checked. Read it with `Recipe.load`."""

    name: str = Field(pattern=NAME)
    """Name of the run; its directory is `out`/`name`."""
    out: str = "runs"
    """Where run directories go, on each cluster's own file system. Default `runs`."""
    model: ModelConfig = ModelConfig()
    data: DataConfig = Field(default=DataConfig(), validate_default=True)
    topology: dict[str, Any]
    placement: PlacementConfig = PlacementConfig()
    experts: ExpertsConfig = ExpertsConfig()
    sync: SyncConfig = SyncConfig()
    chain: ChainConfig | None = None
    fabric: FabricConfig = FabricConfig()
    train: TrainConfig
    deepspeed: DeepSpeedConfig

    _written: dict[str, Any] = PrivateAttr(default_factory=dict)

    @field_validator("data")
    @classmethod
    def _default_tokenizer(cls, data: DataConfig, info: ValidationInfo) -> DataConfig:
        model = info.data.get("model")
        if model is None or not model.pretrained or "tokenizer" in data.model_fields_set:
            return data
        return data.model_copy(update={"tokenizer": model.pretrained})

    @classmethod
    def load(cls, path: str | Path, overrides: Sequence[str] = ()) -> Recipe:
        """Read a recipe.

        Args:
            path: YAML file, or the name of a shipped recipe such as `demo`; the files it names are looked up beside it.
            overrides: `section.field=value`, the value in YAML.

        Raises:
            ConfigError: one sentence that names the file, the field and what was expected.
        """
        file = find(path, "recipe")
        data = read_recipe(file, overrides)
        train = data.get("train")
        for override in reversed(overrides):  # the last override of steps or epochs replaces the other field
            for given, replaced in (("steps", "epochs"), ("epochs", "steps")):
                if override.startswith(f"train.{given}=") and isinstance(train, dict) and train.get(given):
                    train.pop(replaced, None)
        recipe = cls.from_dict(data, where=str(path))
        folder = str(file.parent.resolve())
        if recipe.data.data_dir is None and recipe._data_paths(folder) != recipe._data_paths(None):
            # The directory becomes part of the recipe, so that its copy in the run directory finds the data too.
            return cls.from_dict({**data, "data": {**data["data"], "data_dir": folder}}, where=str(path))
        return recipe

    def _data_paths(self, data_dir: str | None) -> list[Any]:
        data = self.data.model_copy(update={"data_dir": data_dir})
        paths = [
            data.paths(name, cluster) for name, readers in self.data_readers().items() for cluster in readers
        ]
        return [*paths, data.chat_template and data.resolve(data.chat_template)]

    @classmethod
    def from_dict(cls, data: Mapping[str, Any], where: str = "recipe") -> Recipe:
        """A recipe whose files are inlined already; see `load`."""
        try:
            recipe = cls(**data)
        except ValidationError as error:
            raise ConfigError(explain(error, where)) from None
        recipe._written = cls.normalize_case(data)
        recipe._check(where)
        return recipe

    def _check(self, where: str) -> None:
        topology = Topology.from_dict(self.topology, where=where, within="topology")
        try:
            self._check_data(topology)
        except ConfigError as error:
            raise ConfigError(f"{where}: {error}") from None
        for section, named in (
            ("train.shares", self.train.shares if isinstance(self.train.shares, dict) else {}),
            ("deepspeed.clusters", self.deepspeed.clusters),
            ("experts.local_parallel", self._local_shares),
            ("chain.layers", self.given_layers or {}),
        ):
            for name in named:
                if name not in topology.names:
                    known = ", ".join(topology.names)
                    raise ConfigError(f"{where}: {section}.{name}: unknown cluster, expected one of {known}")
        for cluster in topology.clusters:
            own = f".clusters.{cluster.name}" if cluster.name in self.deepspeed.clusters else ""
            written = written_config(self.deepspeed, cluster.name)
            check_deepspeed_config(written, f"{where}: deepspeed{own}", on_cpu=cluster.accelerator == "cpu")
        for name in topology.names:
            config = self.deepspeed_config(name)
            self._check_stages(config, topology, name, where)
            if self.experts.interleave > 1 and config["zero_optimization"]["stage"] == 3:
                raise ConfigError(
                    f"{where}: experts.interleave: ZeRO-3 (cluster {name}) gathers a layer's weights for one part of a "
                    f"micro-batch at a time; use stage 1 or 2, or set train.accumulation for smaller micro-batches"
                )
            reorders = "ahead" if self.experts.ahead else "defer" if self.experts.defer else None
            if reorders and (config["zero_optimization"]["stage"] == 3 or pipeline_stages(config) > 1):
                raise ConfigError(
                    f"{where}: experts.{reorders}: cluster {name} runs ZeRO-3 or a pipeline, which have their own "
                    f"order of forwards and backwards; use stage 1 or 2, or experts.interleave in a pipeline"
                )
            if self.sync.early and (config["zero_optimization"]["stage"] == 3 or pipeline_stages(config) > 1):
                raise ConfigError(
                    f"{where}: sync.early: cluster {name} runs ZeRO-3 or a pipeline, where no rank has the gradient of "
                    f"the whole trunk; use stage 1 or 2"
                )
            if offloads(config) and self.local_shares(topology, name) is not None:
                raise ConfigError(
                    f"{where}: experts.local_parallel: expected false with zero_optimization.offload_optimizer "
                    f"(cluster {name}), which already shards the experts' optimizer state"
                )
            if is_bf16(config) != is_bf16(self.deepspeed_config(topology.names[0])):
                raise ConfigError(
                    f"{where}: deepspeed.clusters.{name}: bf16 on one cluster and fp32 on another; the rows they "
                    f"exchange need one precision"
                )
        if self.chain is not None:
            self._check_chain(topology, where)
        elif topology.num_rails % self.stages:
            raise ConfigError(
                f"{where}: topology.rails: expected a multiple of the {self.stages} stages (pipeline.stages), so that "
                f"each stage has as many, got {topology.num_rails}"
            )
        for name, size in zip(topology.names, topology.sizes, strict=True):
            width = size // self.stages_of(name)
            given = len(self._local_shares.get(name, [0] * width))
            if given != width:
                whose = "cluster's" if width == size else "stage's"
                raise ConfigError(
                    f"{where}: experts.local_parallel.{name}: expected a share for each of the {whose} {width} ranks, "
                    f"got {given}"
                )
        if self.model.pretrained and self.data.tokenizer == BYTES:
            raise ConfigError(
                f"{where}: data.tokenizer: bytes does not fit model.pretrained; leave it out to use the model's own"
            )
        if self.fabric.emulate and not topology.is_local:
            raise ConfigError(
                f"{where}: fabric.emulate: links can be emulated on one machine only, but the topology has hosts"
            )
        if self.fabric.through is not None:
            self._check_through(topology, where)
        for field in ("min_clusters", "min_clusters_to_start"):
            least = getattr(self.fabric, field) or 0
            if least > len(topology.names):
                raise ConfigError(
                    f"{where}: fabric.{field}: {least}, but there are {len(topology.names)} clusters"
                )
        if self.sync.is_asynchronous and self.train.keep_batch:
            raise ConfigError(
                f"{where}: train.keep_batch: under {self.sync.strategy} clusters are at different steps, so that none "
                f"can read another's share"
            )
        if self.sync.is_asynchronous and self.train.shares == "auto":
            raise ConfigError(
                f"{where}: train.shares: under {self.sync.strategy} no cluster waits for another, so that there is "
                f"nothing to even out; leave out auto"
            )
        if self.sync.is_asynchronous and self.fabric.adopt_after_s is not None:
            raise ConfigError(
                f"{where}: fabric.adopt_after: under {self.sync.strategy} clusters are at different steps, and cannot "
                f"start again together by themselves; start them with placement.adopted"
            )
        if self.sync.is_asynchronous and self.experts.exchange != "local":
            raise ConfigError(
                f"{where}: sync.strategy: {self.sync.strategy} lets clusters be at different steps, between which "
                f"no token can travel; set experts.exchange: local"
            )
        try:
            batches = self.batches(topology)
        except ValueError as error:
            raise ConfigError(f"{where}: {error}") from None
        if self.experts.exchange == "local" and not self.sync.is_gradient and 0 in batches:
            name = topology.names[batches.index(0)]
            raise ConfigError(
                f"{where}: train.shares: cluster {name} has no sequence of a batch, and where tokens stay "
                f"(experts.exchange: local) and clusters train apart nothing to do"
            )

    def _check_data(self, topology: Topology) -> None:
        readers, shares, replay = self.data_readers(), self.train.shares, self.train.replay
        for cluster, weights in self.data.mixture.items():
            if not weights and not (isinstance(shares, dict) and shares.get(cluster) == 0):
                raise ConfigError(
                    f"data.mixture.{cluster}: has no domain; add one, or set train.shares.{cluster}: 0"
                )
        for name, clusters in readers.items():
            if replay is not None and replay.elsewhere and len(clusters) < len(topology.names):
                raise ConfigError(
                    f"train.replay.elsewhere: data.domains.{name} stays on {' and '.join(clusters)}, so other "
                    "clusters cannot compute its batches; replay the step on the same clusters"
                )

    def _check_chain(self, topology: Topology, where: str) -> None:
        """Refuse what is about copies of the trunk or experts elsewhere, of which a chain has none."""
        for section, keeps in (("placement", "adopted"), ("experts", "local_parallel"), ("sync", "")):
            given = getattr(self, section)
            usual = type(given)().model_dump()
            for field, value in given.model_dump().items():
                if value != usual[field] and field != keeps:
                    hint = "; the chain has its own, chain.rows" if field == "rows" else ""
                    raise ConfigError(
                        f"{where}: {section}.{field}: has no effect with a chain, in which a layer and all its experts "
                        f"are on one cluster{hint}"
                    )
        for field, is_given, why in (
            ("train.shares", self.train.shares == "auto", "every cluster computes all sequences"),
            ("train.keep_batch", self.train.keep_batch, "steps always keep their size"),
            ("fabric.stale_experts", self.fabric.stale_experts is not None, "all go back to one checkpoint"),
        ):
            if is_given:
                raise ConfigError(f"{where}: {field}: has no effect with a chain, where {why}")
        if self.train.only_measure:
            raise ConfigError(
                f"{where}: chain: clusters are measured with the whole model; measure them by a recipe without a chain"
            )
        if len(topology.names) == 1:
            raise ConfigError(f"{where}: chain: expected two clusters or more, the topology has one")
        for name in topology.names:
            stages, given = self.stages_of(name), self.given_layers
            if given is not None and name not in given:
                raise ConfigError(f"{where}: chain.layers.{name}: required, but not given")
            if given is not None and given[name] < stages:
                raise ConfigError(
                    f"{where}: chain.layers.{name}: expected one for each of its {stages} stages at least, got "
                    f"{given[name]}"
                )
            if stages > 1 and partition_method(self.deepspeed_config(name)) == MEASURED:
                raise ConfigError(
                    f"{where}: deepspeed: pipeline.partition: {MEASURED} finds one cut for all clusters, which in a "
                    f"chain have different layers; take parameters or uniform"
                )

    def _check_through(self, topology: Topology, where: str) -> None:
        """Refuse what would pass through a store in every step, or not at all."""
        if self.sync.is_gradient:
            raise ConfigError(
                f"{where}: fabric.through: a store is too slow for gradients in every step (sync.strategy: "
                f"{self.sync.strategy}); choose one whose clusters train apart, such as diloco"
            )
        if self.experts.exchange != "local":
            raise ConfigError(
                f"{where}: fabric.through: a store is too slow for tokens that travel; set experts.exchange: local"
            )
        if self.fabric.emulate:
            raise ConfigError(
                f"{where}: fabric.emulate: with fabric.through there are no links between clusters to emulate"
            )
        if topology.coordinator is not None:
            raise ConfigError(
                f"{where}: topology.coordinator: with fabric.through no cluster connects to one; leave it out"
            )

    def _check_stages(self, config: Mapping[str, Any], topology: Topology, name: str, where: str) -> None:
        """Refuse pipelines whose stages could not meet those of the other clusters."""
        first = topology.names[0]
        theirs = self.deepspeed_config(first)
        stages = pipeline_stages(config)
        for field, own, other in (
            ("stages", stages, pipeline_stages(theirs)),
            ("partition", partition_method(config), partition_method(theirs)),
        ):
            if own != other and (stages > 1 or field == "stages") and self.chain is None:
                raise ConfigError(
                    f"{where}: deepspeed: pipeline.{field}: {own} on cluster {name}, {other} on cluster {first}; a "
                    f"layer must be on the same stage of all clusters, or their tokens would not meet"
                )
        size = topology.sizes[topology.index(name)]
        if size % stages:
            raise ConfigError(
                f"{where}: deepspeed: pipeline.stages: {stages} stages cannot be of equal width on cluster {name}, "
                f"which has {size} ranks"
            )

    @property
    def stages(self) -> int:
        """Stages of the pipeline in each cluster; 1 for none. In a chain they may differ, see `stages_of`."""
        return self.stages_of(self.fleet().names[0])

    def stages_of(self, cluster: str) -> int:
        """Stages of the pipeline in one cluster; 1 for none."""
        return pipeline_stages(self.deepspeed_config(cluster))

    @property
    def given_layers(self) -> dict[str, int] | None:
        """How many layers each cluster of a chain is to hold; None if the recipe does not say."""
        return self.chain.layers if self.chain is not None and isinstance(self.chain.layers, dict) else None

    @property
    def run_directory(self) -> Path:
        """`out`/`name`, the home directory's `~` expanded; each cluster has a directory of its own in it."""
        return Path(self.out).expanduser() / self.name

    @property
    def meeting_place(self) -> str | None:
        """The run's folder in the store through which its clusters talk; None if they connect to each other."""
        return None if self.fabric.through is None else f"{self.fabric.through.rstrip('/')}/{self.name}"

    def fleet(self) -> Topology:
        """The topology."""
        return Topology.from_dict(self.topology, where=self.name, within="topology")

    def deepspeed_config(self, cluster: str, hidden_size: int | None = None) -> dict[str, Any]:
        """Return the DeepSpeed configuration of one cluster; see `resolve_config`."""
        return resolve_config(self.deepspeed, cluster, self.fleet, hidden_size).config

    def deepspeed_notes(self, clusters: Sequence[str], hidden_size: int) -> list[str]:
        """Report how the configurations of these clusters were resolved, without duplicates."""
        resolved = [resolve_config(self.deepspeed, name, self.fleet, hidden_size) for name in clusters]
        return list(dict.fromkeys(note for each in resolved for note in each.notes))

    @property
    def _local_shares(self) -> dict[str, list[float]]:
        given = self.experts.local_parallel
        return given if isinstance(given, dict) else {}

    def local_shares(self, topology: Topology, cluster: str) -> list[float] | None:
        """Each rank's share of the experts of a cluster, or of its stage; None where every rank has them all."""
        width = topology.sizes[topology.index(cluster)] // self.stages_of(cluster)
        if width == 1:
            return None
        return [1.0] * width if self.experts.local_parallel is True else self._local_shares.get(cluster)

    def data_readers(self) -> dict[str, list[str]]:
        """Return the clusters that open each domain. In a chain, every cluster reads the whole batch."""
        return self.data.readers(self.fleet().names, everywhere=self.chain is not None)

    def with_steps(self, steps: int) -> Recipe:
        """Return the same run with the number of steps that `train.epochs` amounts to."""
        return self.model_copy(update={"train": self.train.model_copy(update={"steps": steps})})

    def adopting(self, clusters: Collection[str]) -> Recipe:
        """The same run, in which the others hold what these clusters alone had, too, and nobody else's."""
        adopted = [name for name in self.fleet().names if name in clusters]
        return self.model_copy(update={"placement": self.placement.model_copy(update={"adopted": adopted})})

    @property
    def least_clusters(self) -> int:
        """How many clusters must be left for the run to go on."""
        return self.fabric.min_clusters or 1

    def copy_rates(self, cluster: str) -> dict[int, float]:
        """Bytes per second that copies of experts may take to each other cluster, by index; empty for none."""
        topology = self.fleet()
        share = self.fabric.copy_share
        if share is None:
            cheap = not topology.is_local and self.fabric.through is None
            share = _COPY_SHARE if cheap else 0.0
        if not share:
            return {}
        return {
            topology.index(other): share * topology.link(cluster, other).bandwidth_bytes_per_s
            for other in topology.names
            if other != cluster
        }

    def batches(self, topology: Topology, reading: Collection[int] | None = None) -> tuple[int, ...]:
        """Sequences per step of each cluster; they add up to `train.batch`.

        Args:
            topology: the fleet.
            reading: indices of the clusters that read data in this step; None for all. The share of the others is left
                out, or read by these under `train.keep_batch`. In a chain all read every share.

        Raises:
            ValueError: shares leave out a cluster, or are all zero.
        """
        shares = self.train.shares
        if not isinstance(shares, dict):
            weights: list[float] = [float(size) for size in topology.sizes]
        else:
            missing = [name for name in topology.names if name not in shares]
            if missing:
                raise ValueError(f"train.shares.{missing[0]}: required, but not given")
            weights = [shares[name] for name in topology.names]
            if not any(weights):
                raise ValueError(f"train.shares: expected one of them above 0, got {weights}")
        if reading is None or self.chain is not None:
            return split_batch(self.train.batch, weights)
        left = [weight if cluster in reading else 0.0 for cluster, weight in enumerate(weights)]
        if self.train.keep_batch and any(left):
            return split_batch(self.train.batch, left)
        whole = split_batch(self.train.batch, weights)
        return tuple(count if cluster in reading else 0 for cluster, count in enumerate(whole))

    def place(
        self, topology: Topology, *, num_experts: int, layers: Sequence[int], top_k: int | None = None
    ) -> Placement:
        """Which cluster holds which expert of the model.

        Args:
            topology: the fleet.
            num_experts: of each MoE layer.
            layers: indices of the MoE layers.
            top_k: experts that each token chooses; where tokens stay, their own cluster has to hold as many. None for
                stock routers, whose choices elsewhere are dropped.

        Raises:
            ConfigError: the placement does not fit the model or the fleet.
        """
        try:
            placement = place_experts(
                topology,
                num_experts=num_experts,
                layers=layers,
                policy=self.placement.policy,
                capacities=self.placement.capacities,
                table=self.placement.table,
            )
            if self.placement.adopted:
                placement = adopt(placement, self.placement.adopted)
        except PlacementError as error:
            raise ConfigError(f"placement.{error}") from None
        staying = self.experts.staying
        if top_k is not None and staying is not None and (few := placement.too_few(top_k)):
            raise ConfigError(f"placement: {few} of its own cluster's ({staying})")
        return placement

    def facts(self) -> dict[str, Any]:
        """What clusters compare when they join, by dotted name: everything but paths, addresses and who watches, and
        whose experts are adopted, which one that comes back learns from the others.
        """
        topology = self.fleet()
        facts: dict[str, Any] = {}
        for section, value in self.model_dump(
            mode="json",
            exclude={
                "out": True,
                "data": {
                    **dict.fromkeys(("cache_dir", "data_dir", "tokenizer", "chat_template"), True),
                    "domains": {"__all__": set(PATH_FIELDS)},
                },
                "train": {"tensorboard", "trackers"},
                "placement": {"adopted"},
                "fabric": {"through"},
            },
        ).items():
            if isinstance(value, dict) and section != "topology":
                facts |= {f"recipe {section}.{field}": inner for field, inner in value.items()}
            else:
                facts[f"recipe {section}"] = value
        facts["recipe topology"] = [list(topology.names), list(topology.sizes), topology.num_rails]
        # `auto` depends on the accelerators in each site's copy of the topology.
        facts["recipe deepspeed bf16.enabled"] = is_bf16(self.deepspeed_config(topology.names[0]))
        return facts

    def dump(self) -> str:
        """YAML of the recipe as it was written, its files and overrides inlined."""
        return dump_yaml(self._written)

    def is_in(self, path: Path) -> bool:
        """Whether a file, such as `recipe.yaml` of a run directory, says the same; another version may have written
        numbers and text in other words.
        """
        try:
            return path.is_file() and load_yaml(path) == parse_yaml(self.dump())
        except ConfigError:
            return False

    def dump_topology(self) -> str:
        """YAML of the topology."""
        return dump_yaml(self.fleet().to_dict())


def split_batch(total: int, weights: Sequence[float]) -> tuple[int, ...]:
    """`total` sequences in proportion to `weights`, largest remainder first."""
    exact = [total * weight / sum(weights) for weight in weights]
    counts = [int(part) for part in exact]
    order = sorted(range(len(weights)), key=lambda index: counts[index] - exact[index])
    for index in order[: total - sum(counts)]:
        counts[index] += 1
    return tuple(counts)
