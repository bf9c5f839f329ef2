"""Model types of transformers that differ from each other: spread over clusters like any, or refused with a sentence.

`python -m benchmarks.experts.families` tries them all.
"""

from __future__ import annotations

import re

import pytest

from benchmarks.experts.families import compare, in_stages, small
from moe_fragment.schema import ConfigError
from moe_fragment.train.model_builder import outline

# torchft's, inside its own threads.
pytestmark = pytest.mark.filterwarnings("ignore:The 'warn' method is deprecated")

ALIKE = {
    "afmoe": "bias",  # which is a parameter that is not trained
    "deepseek_v4": "loss and bias",  # some layers route by a table
    "gpt_oss": "loss",  # transposed, interleaved, with biases
    "longcat_flash": None,  # some experts are none
    "nemotron_h": "bias",  # experts without gate, between state-space layers
}
"""What keeps their experts equally busy."""
REFUSED = {
    "dbrx": "model.architecture: transformers cannot build dbrx as a causal language model: 'DbrxAttentionConfig'",
    "ergo": "the experts of ErgoForCausalLM cannot be sharded over clusters: .* they have post_expert_norm.weight",
    "jetmoe": "JetMoeForCausalLM has no experts module that dispatches",
}


@pytest.mark.parametrize("family", ALIKE)
def test_fragments_compute_what_the_whole_does(family: str) -> None:
    result = compare(family)
    assert result.equal, result
    assert result.balance == (ALIKE[family] or "")


@pytest.mark.parametrize("family", REFUSED)
def test_what_cannot_be_spread_is_refused(family: str) -> None:
    refused = compare(family).refused
    assert re.match(REFUSED[family], refused), refused
    assert "\n" not in refused


def test_an_attention_that_a_family_lacks_is_named_as_recipes_do() -> None:
    with pytest.raises(
        ConfigError, match=r"^model\.attention: sdpa: GptOssForCausalLM does not .*; use eager$"
    ):
        outline(small("gpt_oss"), "sdpa")


@pytest.mark.parametrize("family", ["granitemoe", "cohere2_moe", "qwen2_moe", "gpt_oss"])
def test_stages_do_what_a_family_does_between_its_layers(family: str) -> None:
    """Scale the embedding and the logits, and give each layer the mask of its kind."""
    assert in_stages(family) == 0


@pytest.mark.parametrize("family", ["zaya", "kolibri1_1"])
def test_layers_that_hand_on_more_than_hidden_vectors_are_not_cut(family: str) -> None:
    assert in_stages(family) is None
