"""`FleetManager` refuses or reports mistakes that would silently change a run."""

from importlib import metadata
from itertools import chain
from types import SimpleNamespace
from unittest import mock

import pytest

from moe_fragment import Callback, ConfigError, FleetConfig
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.fabric import FleetError
from moe_fragment.run_directory import checkpoint_path
from moe_fragment.runtime import loop
from moe_fragment.runtime.connection import shared_settings
from moe_fragment.runtime.manager import _check_callbacks
from moe_fragment.runtime.setup import check_arguments, check_same_precision
from tests.fleet.harness import topology_of
from tests.fleet.train.test_manager import SIZES, loss_and_tokens, prepared


def script_config(**experts):
    topology = topology_of(SIZES).to_dict()
    return FleetConfig.from_dict(
        {"name": "run", "script": __file__, "topology": topology, "experts": experts}
    )


def test_joining_compares_settings_in_the_standard_spelling():
    assert shared_settings(script_config(rows="half"))["recipe experts.dispatch_quantization"] == "int8"


@pytest.mark.parametrize(
    ("package", "version", "can_join"),
    [
        ("torch", "2.13.1+rocm7.2", True),
        ("torch", "2.13.0a0+b558c98.nv26.7", True),
        ("torch", "2.14.0", False),
        ("transformers", "2.13.1", False),
        ("deepspeed", "2.13.1", False),
        ("deepspeed", "2.13.0+abc", True),
    ],
)
def test_only_torch_may_differ_in_its_patch_release(package, version, can_join):
    def settings_with(versions):
        with mock.patch.object(metadata, "version", lambda name: versions.get(name, "2.13.0")):
            return shared_settings(config)

    config = script_config()
    assert (settings_with({package: version}) == settings_with({})) == can_join


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (([1], None, {}), "data must be a DataLoader or a BatchSource, got list"),
        ((None, 0.1, {}), "lr_scheduler must be a scheduler or a function, got float"),
        ((None, float, {"schedule": float}), "remove 'schedule' from the `state` argument"),
    ],
)
def test_invalid_arguments(arguments, message):
    with pytest.raises(ConfigError, match=message):
        check_arguments(*arguments)


def test_callback_class_is_refused_in_place_of_an_instance():
    with pytest.raises(ConfigError, match="callbacks must be Callback instances, got type"):
        _check_callbacks([Callback])


def save_from_callback(rank, home):
    with mock.patch.object(loop.log, "warning") as warning, prepared(rank, home, {}) as (fleet, model):
        assert fleet.callbacks[-1].fleet is fleet
        fleet.callbacks[-1].post_step = lambda step: step.index < 2 and fleet.save_checkpoint()
        for step in fleet.steps():
            with pytest.raises(RuntimeError, match="called during a step"):
                fleet.save_checkpoint()
            with pytest.raises(RuntimeError, match="call it once, inside"):
                step.forward_backward()
            with step:
                for batch in step.batches():
                    step.backward(*loss_and_tokens(model, batch))
            if step.index == 0:
                manifest = Checkpoint(checkpoint_path(fleet.directory, 1)).manifest
                assert manifest.consumed_by == {"ada": 8, "bob": 4}
            if step.index == 2:
                break
    return [call.args[1] for call in warning.call_args_list]


def test_manual_checkpoints_are_consistent_and_unsaved_steps_are_reported(fleets, tmp_path):
    assert [*chain(*fleets(*SIZES).run(save_from_callback, tmp_path))] == [[3], [], [3]]


def test_default_precision_must_agree():
    config = script_config()
    fabric = SimpleNamespace(
        names=config.fleet().names, cluster=0, gather=lambda _, ours, kept: [ours, ["far", "bf16"]]
    )
    with pytest.raises(FleetError, match="in fp32, but cluster far in bf16"):
        check_same_precision(config, fabric)
