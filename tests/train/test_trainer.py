"""How the recipe trainer ends, which decides whether the launcher restarts it."""

from unittest import mock

import pytest

from moe_fragment import ConfigError, FleetError
from moe_fragment.train.trainer import train_recipe


@pytest.mark.parametrize(("phase", "expected"), [("prepare", ConfigError), ("train", FleetError)])
def test_only_errors_before_training_count_as_invalid_input(phase, expected):
    with mock.patch("moe_fragment.train.trainer.RecipeTrainer") as trainer:
        getattr(trainer.return_value, phase).side_effect = ConfigError("disk full")
        with pytest.raises(expected, match="disk full"):
            train_recipe(mock.Mock(), mock.Mock())


def test_peers_may_exit_after_training():
    world = mock.Mock()
    with mock.patch("moe_fragment.train.trainer.RecipeTrainer"):
        train_recipe(mock.Mock(), world)
    assert world.watchdog.peers == []
