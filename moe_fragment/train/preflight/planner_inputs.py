"""Convert a recipe to the planner's description of a training job."""

from __future__ import annotations

from pydantic import ValidationError

from moe_fragment.planning.job import Job
from moe_fragment.schema import ConfigError, explain, parse_yaml
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.deepspeed_auto import resolve_config
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Topology


def with_pretrained(recipe: Recipe, pretrained: str) -> Recipe:
    """Return the recipe with another base model and that model's tokenizer. LoRA and freezing settings are kept."""
    if recipe.model.pretrained == pretrained:
        return recipe
    written = parse_yaml(recipe.dump())
    kept = {
        key: value for key, value in written.get("model", {}).items() if key not in ("architecture", "config")
    }
    written["model"] = kept | {"pretrained": pretrained}
    written.get("data", {}).pop("tokenizer", None)
    return Recipe.from_dict(written, where=recipe.name)


def job_from_recipe(recipe: Recipe, topology: Topology | None = None) -> Job:
    """Describe a recipe's training workload (model, batch size, precision) for the planner.

    `topology`, if given, is used instead of the recipe's topology to resolve `bf16.enabled: auto`.

    Raises:
        ConfigError: the model configuration is invalid, or the planner has no cost model for its layers.
    """
    from moe_fragment.models.shape import shape_of
    from moe_fragment.train.model_builder import configuration_of
    from moe_fragment.train.preflight.data_preview import preview

    configuration = configuration_of(recipe)
    hidden_size = configuration.get_text_config(decoder=True).hidden_size
    deepspeed = resolve_config(
        recipe.deepspeed, recipe.fleet().names[0], lambda: topology or recipe.fleet(), hidden_size
    ).config
    train, length = recipe.train, recipe.data.sequence_length
    steps = train.steps or preview(recipe, ())["steps"]  # None if epochs depend on data at other sites
    fleet, fraction = topology or recipe.fleet(), recipe.fabric.copy_share
    has_backups = recipe.fabric.through is None if fraction is None else fraction > 0
    requires_all = recipe.fabric.min_clusters == len(recipe.fleet().names)
    try:
        return Job(
            checkpoint_every=train.checkpoint_every or None,
            checkpoint_interval_s=train.checkpoint_interval_s,
            saves_periodically=train.checkpoints_by_time or bool(train.checkpoint_every),
            reduce_bucket_size=int(deepspeed["zero_optimization"].get("reduce_bucket_size") or 0) or None,
            model=shape_of(configuration, recipe.model),
            sequence_length=length,
            batch=train.batch,
            tokens=float(steps * train.batch * length) if steps else None,
            dtype="bf16" if is_bf16(deepspeed) else "fp32",
            optimizer=train.optimizer,
            activation_checkpointing=recipe.model.activation_checkpointing,
            groups=(
                getattr(configuration, "n_group", None) or 1,
                getattr(configuration, "topk_group", None) or 1,
            ),
            rows=(recipe.chain or recipe.experts).rows,
            link_bytes=recipe.experts.link_bytes and float(recipe.experts.link_bytes),
            link_share=recipe.experts.link_share,
            ahead=recipe.experts.ahead,
            defer=recipe.experts.defer,
            early=recipe.sync.early,
            is_pretrained=recipe.model.pretrained is not None,
            replica_quantization=recipe.experts.replica_quantization,
            replica_refresh_every=recipe.experts.replica_refresh_every,
            on_cluster_loss=recipe.experts.on_cluster_loss,
            expert_source="checkpoint" if fleet.is_local else "backup" if has_backups else "none",
            min_clusters=len(fleet.names) if requires_all else recipe.min_clusters,
        )
    except ValidationError as error:
        raise ConfigError(explain(error, recipe.name)) from None
