"""With the commands that an export prints, llama.cpp gives the same output for an adapter and the merged model."""

from __future__ import annotations

import importlib
import runpy
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import pytest
import torch

from moe_fragment.export import Exported, export
from moe_fragment.export.serving.layouts import LLAMA_CPP
from tests import llama_cpp
from tests.export.serving.exports import (
    VOCABULARY_SIZE,
    cases,
    commands,
    export_both,
    treat_tokenizer_as_published,
)
from tests.train.published import TOKENS, load_plain, logits

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(llama_cpp.MISSING), reason=llama_cpp.MISSING),
    pytest.mark.filterwarnings(
        "ignore::ResourceWarning", "ignore::DeprecationWarning"
    ),  # from the converters
]
_FULL_PRECISION = ("--cache-type-k", "f32", "--cache-type-v", "f32", "--flash-attn", "off")


@pytest.fixture(autouse=True)
def _accept_byte_tokenizer(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make the converters accept the tests' tokenizer; they recognize only those of published models."""
    treat_tokenizer_as_published(monkeypatch)
    monkeypatch.syspath_prepend(llama_cpp.CONVERTERS)
    monkeypatch.syspath_prepend(llama_cpp.CONVERTERS / "gguf-py")
    text_model = importlib.import_module("conversion.base").TextModel
    prepare_metadata = text_model.prepare_metadata

    def prepare_with_byte_vocabulary(model: Any, vocab_only: bool) -> None:
        if not hasattr(model, "lora_alpha"):
            model.get_vocab_base_pre = lambda _: "gpt-2"
            model.set_vocab = model._set_vocab_gpt2
            model.gguf_writer.add_token_merges(["Ā Ā"])  # The list must not be empty.
        prepare_metadata(model, vocab_only)

    monkeypatch.setattr(text_model, "prepare_metadata", prepare_with_byte_vocabulary)
    monkeypatch.setattr(text_model, "no_mtp", True)  # Tiny models have no multi-token prediction layers.
    yield
    for name in list(sys.modules):
        if name.partition(".")[0] in ("conversion", "gguf"):
            del sys.modules[name]


def serve(exported: Exported) -> AbstractContextManager[llama_cpp.Client]:
    """Run the printed commands in fp32. The converters run in this process, which has already imported torch."""
    *conversions, (program, option, model, *options) = commands(exported, LLAMA_CPP)
    assert (program, option) == ("llama-server", "--model")
    for _, script, *arguments in conversions:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "argv", [script, *arguments, "--outtype", "f32"])
            runpy.run_path(str(llama_cpp.CONVERTERS / Path(script).name), run_name="__main__")
    return llama_cpp.serve(Path(model), *options, *_FULL_PRECISION)


def log_probabilities(exported: Exported) -> torch.Tensor:
    """Return the distribution of the next token after each prefix of `TOKENS`."""
    tokens = TOKENS[0].tolist()
    with serve(exported) as server:
        rows = [server.log_probabilities(tokens[: end + 1], VOCABULARY_SIZE) for end in range(len(tokens))]
    return torch.tensor(rows)


@pytest.mark.parametrize(("family", "targets"), cases(LLAMA_CPP))
def test_adapter_equals_merged_model(family: str, targets: str, tmp_path: Path) -> None:
    exports = export_both(tmp_path, LLAMA_CPP, family, targets)
    expected = logits(load_plain(exports.merged.path))[0].log_softmax(-1)
    untuned = logits(load_plain(exports.base))[0].log_softmax(-1)
    merged = log_probabilities(exports.merged)
    adapted = log_probabilities(exports.adapter)
    effect = (expected - untuned).abs().max()
    error = (adapted - merged).abs().max()
    transformers_error = (adapted - expected).abs().max()
    print(f"{family}, {targets}: {effect=:.1e}, {error=:.1e}, {transformers_error=:.1e}")  # noqa: T201
    assert effect > 0.1
    assert error < 1e-3
    if family == "qwen3_moe":  # For other families, llama.cpp hard-codes settings of the published models.
        assert transformers_error < 1e-3


@pytest.mark.parametrize("adapter", [False, True])
def test_chat_template_and_stop_token_of_training_are_used(adapter: bool, tmp_path: Path) -> None:
    export_both(tmp_path, LLAMA_CPP, "qwen3_moe", "experts")
    cluster = tmp_path / "run" / "ada"
    template = "{% for message in messages %}[{{ message.content }}]{% endfor %}"
    (cluster / "tokenizer" / "chat_template.jinja").write_text(template)
    (cluster / "generation_config.json").write_text('{"eos_token_id": [257, 33]}')
    with serve(export(tmp_path / "run", tmp_path / "it's a,b", adapter=adapter)) as server:
        rendered = server.request("/apply-template", {"messages": [{"role": "user", "content": "Hi"}]})
        assert rendered["prompt"] == "[Hi]"
        for token, stop_type in ((33, "eos"), (34, "limit")):
            body = {"prompt": [40], "n_predict": 4, "logit_bias": [[token, 1000]]}
            assert server.request("/completion", body)["stop_type"] == stop_type
