"""Browser tests for `SentenceView` with a real model."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.viz.figures.sentence import WIDTH
from tests.notebooks.lab import Lab
from tests.patience import scale_timeout

pytestmark = pytest.mark.browser

MODEL = """
from functools import partial
import torch
from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM
from moe_fragment import place_experts
from moe_fragment.models.routing import route_text
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.viz import SentenceView
torch.manual_seed(0)
model = Qwen3MoeForCausalLM(Qwen3MoeConfig(
    vocab_size=259, hidden_size=32, moe_intermediate_size=16, num_hidden_layers=4, num_attention_heads=2,
    num_key_value_heads=1, head_dim=16, num_experts=8, num_experts_per_tok=2, max_position_embeddings=128))
placement = place_experts(["alpha", "beta", "gamma"], num_experts=8, layers=4)
"""
VIEW = "SentenceView(partial(route_text, model, byte_tokenizer()), placement, 'Where do tokens go?')"


@pytest.mark.timeout(300)
def test_typing_a_sentence_and_every_control_change_the_drawing(lab: Lab, tmp_path: Path) -> None:
    notebook = lab.open(MODEL, VIEW)
    notebook.run(timeout_s=180)
    experts, visits = notebook.drawn("experts"), notebook.drawn("visits")
    assert "Experts of each token" in experts

    typed = notebook.control("text").locator("input")
    typed.fill("<script>alert(1)</script> & so on")
    typed.press("Enter")
    experts = notebook.changed("experts", experts)
    visits = notebook.changed("visits", visits)
    ticks = notebook.panel("experts").locator(".xtick").all_text_contents()
    assert "".join(ticks) == "<script>alert(1)</script>␣&␣so␣on"
    notebook.screenshot(tmp_path / "sentence.png")

    notebook.choose("home", "gamma")
    visits = notebook.changed("visits", visits)
    assert "gamma (home)" in visits
    notebook.choose("layer", "2")
    experts = notebook.changed("experts", experts)
    assert "layer 2" in experts
    visits = notebook.changed("visits", visits)

    typed.fill("a long text, " * 9)
    typed.press("Enter")
    experts = notebook.changed("experts", experts)
    assert f"tokens 1 to {WIDTH} of 117" in experts
    first = notebook.control("first").locator("input")
    first.fill(str(WIDTH + 1))
    first.press("Enter")
    assert f"tokens {WIDTH + 1} to {2 * WIDTH} of 117" in notebook.changed("experts", experts)

    typed.fill("")
    typed.press("Enter")
    notebook.page.get_by_text("there is no text to route").wait_for(timeout=scale_timeout(15_000))
    notebook.close()
