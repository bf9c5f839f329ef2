"""A partly frozen model gets a small gradient bucket, unless the user sets its size."""

from unittest.mock import Mock

import pytest

from moe_fragment.backends.deepspeed.sharding import ClusterLayout
from moe_fragment.settings.deepspeed import PARTLY_FROZEN_BUCKET


@pytest.mark.parametrize(
    ("is_partly_frozen", "given", "expected"),
    [(True, {}, PARTLY_FROZEN_BUCKET), (True, {"reduce_bucket_size": 1000}, 1000), (False, {}, None)],
)
def test_bucket_size(is_partly_frozen, given, expected):
    config = {"zero_optimization": {"stage": 2, **given}}
    layout = ClusterLayout(deepspeed=config, placement=Mock(), is_partly_frozen=is_partly_frozen)
    assert layout.engine_config(1)["zero_optimization"].get("reduce_bucket_size") == expected
