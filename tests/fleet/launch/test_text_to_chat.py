"""The example goes from public text to a chat model that ends its answers."""

import re
import subprocess
import sys

import pytest

from moe_fragment.observe import RunLog
from moe_fragment.settings.recipe import Recipe
from recipes.examples import text_to_chat

HAS_TEXT = text_to_chat.DICTIONARY.exists() and text_to_chat.MANUAL.exists()


@pytest.mark.extended
@pytest.mark.timeout(3000)
@pytest.mark.skipif(not HAS_TEXT, reason="needs the Debian packages dict-gcide and python3-doc")
def test_example_ends_with_a_model_that_answers(tmp_path):
    done = subprocess.run([sys.executable, text_to_chat.__file__, tmp_path], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    assert int(re.search(r"the model ended (\d+) of 20 answers", done.stdout)[1]) >= 19
    assert "healed" in {*RunLog(tmp_path / "runs" / "new").events["kind"]}
    chat = Recipe.load(tmp_path / "chat")
    assert (chat.model.lora, chat.experts.exchange) == (None, "tokens")
