"""Unusual transformers architectures are either sharded correctly or refused with a one-line error.

`python -m benchmarks.experts.families` tries them all.
"""

from __future__ import annotations

import re

import pytest
from transformers import CONFIG_MAPPING

from benchmarks.experts.families import compare, in_stages, small
from moe_fragment.schema import ConfigError
from moe_fragment.train.model_builder import build_meta_model

# torchft emits this warning from its own threads.
pytestmark = pytest.mark.filterwarnings("ignore:The 'warn' method is deprecated")

SUPPORTED = {
    "afmoe": "bias",  # which is a parameter that is not trained
    "deepseek_v4": "loss and bias",  # some layers route by a table
    "gpt_oss": "loss",  # transposed, interleaved, with biases
    "longcat_flash": None,  # has zero-computation experts
    "nemotron_h": "bias",  # experts without gate, between state-space layers
}
"""The load balancing method of each supported family."""
REFUSED = {
    "dbrx": "model.architecture: transformers cannot build dbrx as a causal language model: 'DbrxAttentionConfig'",
    "ergo": "the experts of ErgoForCausalLM cannot be sharded over clusters. .* also have post_expert_norm.weight",
    "jetmoe": "JetMoeForCausalLM has no experts module that is supported",
}


def skip_if_unknown(family: str) -> None:
    if family not in CONFIG_MAPPING:
        pytest.skip(f"{family} needs a newer transformers")


@pytest.mark.parametrize("family", SUPPORTED)
def test_fragments_compute_what_the_whole_does(family: str) -> None:
    result = compare(family)
    assert result.equal, result
    assert result.balance == (SUPPORTED[family] or "")


@pytest.mark.parametrize("family", REFUSED)
def test_unsupported_family_is_refused(family: str) -> None:
    skip_if_unknown(family)
    refused = compare(family).refused
    assert re.match(REFUSED[family], refused), refused
    assert "\n" not in refused


def test_unsupported_attention_names_the_field() -> None:
    with pytest.raises(
        ConfigError,
        match=r"^model\.attention: sdpa: DeepseekV4ForCausalLM does not .*; set `model\.attention: eager`$",
    ):
        build_meta_model(small("deepseek_v4"), "sdpa")


def test_sdpa_is_the_advice_where_flash_attention_is_unavailable() -> None:
    with pytest.raises(ConfigError, match=r"; set `model\.attention: sdpa`$"):
        build_meta_model(small("deepseek_v32"), "flash_attention_2")


@pytest.mark.parametrize("family", ["granitemoe", "cohere2_moe", "qwen2_moe", "gpt_oss"])
def test_pipeline_stages_match_the_whole_model(family: str) -> None:
    """Scale the embedding and the logits, and give each layer the mask of its kind."""
    assert in_stages(family) == 0


@pytest.mark.parametrize("family", ["zaya", "kolibri1_1"])
def test_layers_with_extra_outputs_cannot_be_pipelined(family: str) -> None:
    skip_if_unknown(family)
    assert in_stages(family) is None
