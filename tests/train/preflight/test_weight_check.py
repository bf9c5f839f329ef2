"""`init`, the dry run and `jobs` compare a checkpoint's headers with what the loader needs, and download no weights."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from huggingface_hub import constants
from safetensors.torch import save_file
from typer.testing import CliRunner

from moe_fragment.cli import app
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.schema import ConfigError
from moe_fragment.train.preflight.weight_check import check_weights
from moe_fragment.wire_formats.weight_files import stored_bytes
from tests.hub import serve_hub
from tests.models.pretrained.published_bases import publish_quantized
from tests.train.published import finetune_recipe, publish, tensors_of
from tests.train.runs import load

NAME = "lab/base"
INDEX = "model.safetensors.index.json"
SHARDS = ("model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors")
NORM = "layers.1.attn.q_norm.weight"
PADDING_BYTES = 2**20


def write_shards(base, tensors):
    """Each shard also gets a large tensor that the model ignores, which shows whether more than a header is read."""
    keys = sorted(tensors)
    weight_map = {}
    for number, shard in enumerate(SHARDS):
        part = {key: tensors[key] for key in keys[number::2]}
        part[f"mtp.{number}.padding"] = torch.zeros(PADDING_BYTES // 2, dtype=torch.bfloat16)
        save_file(part, base / shard)
        weight_map |= dict.fromkeys(part, shard)
    (base / INDEX).write_text(json.dumps({"metadata": {"total_size": 1}, "weight_map": weight_map}))


@pytest.fixture(scope="module")
def deepseek_v4(tmp_path_factory):
    base, _ = publish_quantized(tmp_path_factory.mktemp("v4"), "deepseek_v4", "deepseek-v4")
    tensors = tensors_of(base)
    (base / "model.safetensors").unlink()
    write_shards(base, tensors)
    return base, tensors


@pytest.fixture
def base(deepseek_v4, tmp_path):
    return shutil.copytree(deepseek_v4[0], tmp_path / "models" / "base")


@pytest.fixture
def hub(base, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with serve_hub(base.parent, tmp_path / "cache", monkeypatch) as server:
        yield server


def check(name=NAME, **model):
    return check_weights(load(finetune_recipe(Path.cwd(), name, lora={"r": 2}, **model)))


def run(*arguments):
    result = CliRunner().invoke(app, [*arguments, "--json"], catch_exceptions=False)
    return json.loads(result.stdout)


def test_only_headers_are_read_and_what_passes_loads(hub, base):
    assert check(expert_quantization="native") == []
    assert (
        stored_bytes(NAME)
        == stored_bytes(str(base))
        == sum((base / shard).stat().st_size for shard in SHARDS)
    )
    assert all(0 < hub.sent_bytes[shard] < PADDING_BYTES / 8 for shard in SHARDS)
    assert Pretrained(NAME).check_weights().groups == Pretrained(str(base)).open_weights().groups


@pytest.mark.parametrize(
    ("removed", "added", "message"),
    [
        (
            NORM,
            "layers.1.attn.query_norm.weight",
            f"lacks {NORM}, but has .* layers.1.attn.query_norm.weight",
        ),
        ("layers.1.ffn.experts.5.w3.scale", None, "layers.1.ffn.experts.5.w3.scale is missing"),
        ("layers.1.attn.wq_a.weight", None, "layers.1.attn.wq_a.weight is missing"),
        ("layers.1.ffn.experts.7.", "layers.1.ffn.experts.8.", "lacks layers.1.ffn.experts.7.w"),
    ],
    ids=["renamed", "scales", "codes", "renumbered expert"],
)
def test_a_missing_or_renamed_tensor_is_named(hub, base, deepseek_v4, removed, added, message):
    tensors = deepseek_v4[1]
    changed = {
        key.replace(removed, added or key): value for key, value in tensors.items() if added or key != removed
    }
    write_shards(base, changed)
    with pytest.raises(ConfigError, match=f"^model.pretrained: 'lab/base' .*{message}"):
        check()


@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        (SHARDS[1], None, f"{SHARDS[1]} is missing on the hub"),
        (SHARDS[1], "<html>a login page</html>", f"{SHARDS[1]} has no valid safetensors header"),
        (INDEX, None, "the model has no weight file"),
        (INDEX, "{}", f"{INDEX} has no weight_map"),
    ],
)
def test_an_incomplete_upload_is_refused(hub, base, file, content, message):
    if content is None:
        (base / file).unlink()
    else:
        (base / file).write_text(content)
    with pytest.raises(ConfigError, match=message):
        check()


def test_a_tensor_that_a_layer_would_ignore_gives_a_warning(hub, base, deepseek_v4):
    write_shards(base, deepseek_v4[1] | {"layers.1.attn.steering": torch.zeros(4)})
    (warning,) = check()
    assert "layers.1.self_attn.steering, which DeepseekV4ForCausalLM does not use" in warning


@pytest.mark.parametrize(("status", "reason"), [(403, "run `hf auth login`"), (503, "503")])
def test_unreadable_headers_give_a_warning(hub, status, reason):
    hub.weights_status = status
    (warning,) = check()
    assert warning.startswith("the weights of 'lab/base' were not checked")
    assert reason in warning


def test_other_obstacles_give_a_warning(hub, base, monkeypatch):
    (base / INDEX).rename(base / "pytorch_model.bin")
    assert "pytorch_model.bin is not a safetensors file" in check()[0]
    assert hub.sent_bytes["pytorch_model.bin"] == 0
    (base / "pytorch_model.bin").unlink()
    assert "the directory has no weight file" in check(base)[0]
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert "HF_HUB_OFFLINE is set" in check()[0]
    assert "config.json cannot be read" in check("lab/other")[0]


@pytest.mark.slow
def test_hf_quant_config_and_tied_weights_on_the_hub(hub, base, tmp_path):
    nvfp4, _ = publish_quantized(tmp_path, "gemma4_text", "modelopt-nvfp4")
    tensors = tensors_of(nvfp4)
    save_file(
        tensors | {"lm_head.weight": tensors["model.embed_tokens.weight"].clone()},
        nvfp4 / "model.safetensors",
    )
    shutil.copytree(nvfp4, base.with_name("nvfp4"))
    assert check("lab/nvfp4", expert_quantization="native") == []
    publish(base.with_name("plain"))
    with pytest.raises(ConfigError, match="native keeps a checkpoint's own quantization"):
        check("lab/plain", expert_quantization="native")


@pytest.mark.slow
@pytest.mark.parametrize("where", ["hub", pytest.param("directory", marks=pytest.mark.extended)])
def test_every_command_refuses_what_would_not_load(hub, base, deepseek_v4, where):
    model = NAME if where == "hub" else str(base)
    cloud = ("--cluster", "aws:us-west-2:1xH100", "--bucket", "s3://bucket", "--model", model)
    commands = [("launch", "local", "--dry-run"), ("jobs", "cloud")]
    for command in [("init", "local", "--model", model), ("init", "cloud", *cloud), *commands]:
        assert not [warning for warning in run(*command)["warnings"] if "weights" in warning]
    write_shards(base, {key: value for key, value in deepseek_v4[1].items() if key != NORM})
    for command in [("init", "again", "--model", model), *commands]:
        with pytest.raises(ConfigError, match=f"lacks {NORM}"):
            run(*command)
    assert not Path("again").exists()
    assert all(hub.sent_bytes[shard] < PADDING_BYTES for shard in SHARDS)


@pytest.mark.slow
def test_every_command_says_that_it_could_not_check(hub):
    hub.weights_status = 403
    cloud = ("--cluster", "aws:us-west-2:1xH100", "--bucket", "s3://bucket")
    commands = [("init", "run", "--model", NAME, *cloud), ("launch", "run", "--dry-run"), ("jobs", "run")]
    for command in commands:
        assert (
            sum("weights of 'lab/base' were not checked" in warning for warning in run(*command)["warnings"])
            == 1
        )
