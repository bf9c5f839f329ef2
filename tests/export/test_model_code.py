"""The code in an export computes what the trained model does, in a process that cannot import this package."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from moe_fragment.export.model_code import write_model_code
from moe_fragment.models.modeling import FragmentMoeForCausalLM
from tests.models.conftest import tiny_config
from tests.models.test_transformers_equivalent import REFUSED, with_random_bias
from tests.patience import scale_timeout

SETTINGS = [
    *(options for options, _ in REFUSED),
    {
        "num_hidden_layers": 4,
        "decoder_sparse_step": 2,
        "moe_latent_size": 8,
        "num_shared_experts": 1,
        "scoring": "sigmoid",
        "router_bias": True,
        "tie_word_embeddings": True,
    },
    {
        "num_hidden_layers": 6,
        "decoder_sparse_step": 3,
        "moe_latent_size": 8,
        "num_shared_experts": 1,
        "moe_shortcut": 3,
    },
]
LOAD = """
import sys
if sys.argv[1] == "alone":
    sys.modules["moe_fragment"] = None
else:
    import moe_fragment
import torch
from transformers import AutoModelForCausalLM
for folder in sys.argv[2:]:
    model, report = AutoModelForCausalLM.from_pretrained(folder, trust_remote_code=True, output_loading_info=True)
    assert not any(report.values()), report
    tokens = torch.load(folder + "/tokens.pt")
    with torch.no_grad():
        logits = model(tokens).logits
    text = model.generate(tokens, max_new_tokens=8, do_sample=False, pad_token_id=0)
    model.save_pretrained(folder + "/saved")
    again = AutoModelForCausalLM.from_pretrained(folder + "/saved", trust_remote_code=True, dtype="bfloat16")
    assert all(buffer.dtype == torch.float32 for buffer in again.buffers() if buffer.is_floating_point())
    assert all(torch.equal(a.bfloat16(), b) for a, b in zip(model.parameters(), again.parameters(), strict=True))
    assert again(tokens).logits.isfinite().all()
    torch.save((logits, text), folder + "/result.pt")
"""


@pytest.mark.slow
@pytest.mark.parametrize("environment", ["alone", "with-package"])
def test_remote_code_gives_the_same_logits_and_text(tmp_path: Path, environment: str) -> None:
    torch.manual_seed(0)
    tokens = torch.randint(1, 80, (2, 9))
    models = {}
    for number, options in enumerate(SETTINGS):
        folder = tmp_path / f"model{number}"
        models[folder] = with_random_bias(
            FragmentMoeForCausalLM(tiny_config(initializer_range=0.2, **options))
        )
        models[folder].save_pretrained(folder)
        config = json.loads((folder / "config.json").read_text()) | write_model_code(folder)
        (folder / "config.json").write_text(json.dumps(config))
        torch.save(tokens, folder / "tokens.pt")
    done = subprocess.run(
        [sys.executable, "-c", LOAD, environment, *map(str, models)],
        capture_output=True,
        text=True,
        timeout=scale_timeout(100),
        env=os.environ | {"HF_MODULES_CACHE": str(tmp_path / "modules")},
    )
    assert done.returncode == 0, done.stderr[-3000:]
    for (folder, model), options in zip(models.items(), SETTINGS, strict=True):
        logits, text = torch.load(folder / "result.pt")
        assert torch.equal(logits, model(tokens).logits), options
        assert torch.equal(text, model.generate(tokens, max_new_tokens=8, do_sample=False, pad_token_id=0))
