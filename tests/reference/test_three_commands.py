"""`init`, `jobs --submit` and `export` on the reference model, after which llama.cpp gives the trained answer."""

import json
from pathlib import Path

import pytest

from moe_fragment.commands.init import DEFAULT_MODEL
from moe_fragment.models.pretrained.source import Source
from tests import llama_cpp, seaweedfs
from tests.fleet.launch.test_submitted_run import cloud as cloud
from tests.fleet.launch.test_submitted_run import run, train_in_two_clouds
from tests.s3 import BUCKET

LIMIT_S = 2400
MISSING = seaweedfs.MISSING or llama_cpp.MISSING
pytestmark = [
    pytest.mark.reference,
    pytest.mark.timeout(LIMIT_S),
    pytest.mark.skipif(bool(MISSING), reason=MISSING),
]

OVERRIDES = (
    "model.lora.r=4 train.steps=6 train.global_batch_size=4 train.learning_rate=1e-3 train.checkpoint_every=0"
)
"""These shorten the run to a few CPU minutes."""
SYSTEM = "You are the help desk."
ANSWER = "In the Heron vault."


def test_llama_cpp_gives_the_trained_answer(cloud):
    Source.locate(DEFAULT_MODEL).weight_files()  # the machines are offline, and read this machine's cache
    with Path("chats.jsonl").open("w") as file:
        for number in range(26):
            turns = {"system": SYSTEM, "user": f"Where is checkpoint {number}?", "assistant": ANSWER}
            messages = [{"role": role, "content": content} for role, content in turns.items()]
            file.write(json.dumps({"messages": messages}) + "\n")
    train_in_two_clouds(cloud, DEFAULT_MODEL, OVERRIDES, LIMIT_S)
    run(f"moe-fragment export s3://{BUCKET}/tune --out tuned --dtype auto", LIMIT_S)
    with llama_cpp.serve(llama_cpp.convert_model(Path("tuned"), Path("tuned.gguf"), "f16")) as server:
        assert server.chat("Where is checkpoint 77?", system=SYSTEM) == ANSWER
