"""What a recipe asks of the planner."""

from __future__ import annotations

from pydantic import ValidationError

from moe_fragment.planning.job import Job
from moe_fragment.schema import ConfigError, explain
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.recipe import Recipe


def job_of(recipe: Recipe) -> Job:
    """What a recipe trains, for the planner.

    Raises:
        ConfigError: a model that cannot be, or whose layers the planner cannot describe.
    """
    from moe_fragment.models.shape import shape_of
    from moe_fragment.train.model import configuration_of

    configuration = configuration_of(recipe)
    deepspeed = recipe.deepspeed_config(recipe.fleet().names[0])
    train, length = recipe.train, recipe.data.sequence_length
    saves = {"checkpoint_every": train.checkpoint_every} if train.checkpoint_every else {}
    try:
        return Job(
            **saves,
            model=shape_of(configuration, recipe.model),
            sequence_length=length,
            batch=train.batch,
            tokens=float(train.steps * train.batch * length),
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
        )
    except ValidationError as error:
        raise ConfigError(explain(error, recipe.name)) from None
