"""The configuration of a new model follows its tokenizer."""

from unittest import mock

from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.train import model_builder
from tests.train.runs import load, recipe_for


def test_tokenizer_is_loaded_again_only_after_its_files_have_changed(tmp_path):
    directory = tmp_path / "tokenizer [1]"
    tokenizer = byte_tokenizer()
    tokenizer.save_pretrained(directory)
    recipe = load(recipe_for(tmp_path, sections={"data": {"tokenizer": str(directory)}}))
    with mock.patch.object(model_builder, "load_tokenizer", wraps=model_builder.load_tokenizer) as loader:
        sizes = [model_builder.configuration_of(recipe).vocab_size for _ in range(2)]
        tokenizer.add_tokens(["<new>"])
        tokenizer.save_pretrained(directory)
        sizes.append(model_builder.configuration_of(recipe).vocab_size)
    assert sizes == [259, 259, 260]
    assert loader.call_count == 2
