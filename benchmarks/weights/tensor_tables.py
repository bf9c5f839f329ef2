"""Opens published checkpoints at full size, from sparse files that have the published headers.

    python -m benchmarks.weights.tensor_tables FOLDER [NAME ...]

FOLDER holds `OWNER--MODEL.json`, the `config.json` of each model, and `tensors/OWNER--MODEL.tsv`, a table with the
columns name, shape (such as `8x16`) and dtype. In a name, `{a..b}`, `{a..b..step}` and `{x,y}` expand as in a shell.

For each model, the loader opens the checkpoint and reads one tensor of each kind, which is a parameter name without
its layer number. `init` must then name a tensor that was removed, and one that was renamed.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import torch

from moe_fragment.codecs.weight_quantization import dequantize
from moe_fragment.commands.init import write_finetune
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.models.pretrained.completeness import unused_tensor_warning
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.pretrained.weight_mapping import StoredWeights
from moe_fragment.schema import ConfigError
from moe_fragment.units import format_size
from moe_fragment.wire_formats.safetensors_header import DTYPES
from moe_fragment.wire_formats.weight_files import stored_bytes

Table = dict[str, tuple[tuple[int, ...], str]]
"""The shape and the safetensors dtype of each tensor."""

SHARD_BYTES = 4 * 2**30
_OPTIONAL = ".weight_shape"
_MAX_READ_ELEMENTS = 2**27
"""Larger tensors, such as embeddings, are read by rows to save memory."""


def read_table(text: str) -> Table:
    """Parse and expand a table of tensors."""
    table = {}
    for line in text.strip().splitlines()[1:]:
        pattern, shape, dtype = line.split()
        entry = (tuple(map(int, shape.split("x"))), dtype)
        table |= dict.fromkeys(_expand(pattern), entry)
    return table


def _expand(pattern: str) -> Iterator[str]:
    parts = re.split(r"\{(.*?)\}", pattern)
    choices = [_alternatives(part) if index % 2 else [part] for index, part in enumerate(parts)]
    return map("".join, itertools.product(*choices))


def _alternatives(braces: str) -> list[str]:
    words = []
    for item in braces.split(","):
        if ".." in item:
            first, last, *step = map(int, item.split(".."))
            words += map(str, range(first, last + 1, *step))
        else:
            words.append(item)
    return words


def write_sparse(table: Table, directory: Path, shard_bytes: int = SHARD_BYTES) -> int:
    """Write shards and an index whose tensors are all zero bytes and take no disk space. Return the shard count."""
    headers: list[dict[str, object]] = [{}]
    sizes = [0]
    for key, (shape, dtype) in table.items():
        if sizes[-1] >= shard_bytes:
            headers.append({})
            sizes.append(0)
        end = sizes[-1] + math.prod(shape) * DTYPES[dtype][1]
        headers[-1][key] = {"dtype": dtype, "shape": shape, "data_offsets": (sizes[-1], end)}
        sizes[-1] = end
    weight_map: dict[str, str] = {}
    for number, (header, size_bytes) in enumerate(zip(headers, sizes, strict=True), start=1):
        name = f"model-{number:05}-of-{len(headers):05}.safetensors"
        text = json.dumps(header).encode()
        with (directory / name).open("wb") as file:
            file.write(len(text).to_bytes(8, "little") + text)
            file.truncate(file.tell() + size_bytes)
        weight_map |= dict.fromkeys(header, name)
    (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))
    return len(headers)


def read_each_kind(weights: StoredWeights) -> tuple[int, set[str]]:
    """Read one tensor of each kind. Return the number of kinds, and the formats in which experts can be kept."""
    state = weights.model.state_dict()
    kinds = {re.sub(r"\.\d+\.", ".", name): name for name in state}
    formats = set()
    for name in kinds.values():
        shape = state[name].shape
        is_stack = len(shape) == 3 and ".experts." in name
        is_vocabulary = len(shape) == 2 and shape.numel() > _MAX_READ_ELEMENTS
        rows = [shape[0] - 1] if is_stack or is_vocabulary else None
        values = weights.read(name, rows)
        assert values is not None, name
        assert values.shape == ((1, *shape[1:]) if rows else shape), name
        assert not values.any(), name
        if rows and is_stack and (layout := weights.published_format(name)):
            assert torch.equal(
                dequantize(weights.read_payloads(name, rows, layout), layout, shape[1:]), values
            )
            formats.add(layout.name)
    return len(kinds), formats


def _check_refusal(table: Table, directory: Path, key: str) -> None:
    write_sparse(table, directory)
    try:
        write_finetune(directory / "recipe", str(directory), None)
    except ConfigError as error:
        if key in str(error):
            return
        raise
    raise AssertionError(f"a checkpoint without {key} was accepted")


def check_model(config: Path, table: Table) -> str:
    """Open one model, and return its row of the report."""
    with tempfile.TemporaryDirectory() as folder:
        directory = Path(folder)
        shutil.copyfile(config, directory / "config.json")
        byte_tokenizer().save_pretrained(directory)
        shards = write_sparse(table, directory)
        size = format_size(stored_bytes(folder))
        start_s = time.process_time()
        weights = Pretrained(folder).check_weights()
        open_s = time.process_time() - start_s
        assert unused_tensor_warning(weights) is None, unused_tensor_warning(weights)
        kinds, formats = read_each_kind(weights)
        del weights
        layer = [key for key in table if ".layers.4." in f".{key}" and not key.endswith(_OPTIONAL)]
        expert = [key for key in layer if ".experts." in key][-1]
        _check_refusal({key: entry for key, entry in table.items() if key != expert}, directory, expert)
        norm = next(key for key in layer if "norm" in key)
        renamed = {key.replace("norm", "nrm") if key == norm else key: entry for key, entry in table.items()}
        _check_refusal(renamed, directory, norm)
    name = config.stem.replace("--", "/")
    experts = ", ".join(sorted(formats)) or "unquantized"
    return f"| {name} | {size} | {shards} | {len(table):,} | {experts} | {kinds} | {open_s:.1f} |"


def main() -> None:
    """Print one row for each tensor table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("names", nargs="*", help="open only the models whose name contains one of these")
    arguments = parser.parse_args()
    paths = sorted((arguments.folder / "tensors").glob("*.tsv"))
    paths = [path for path in paths if any(name in path.stem for name in arguments.names or [""])]
    if not paths:
        sys.exit(f"no matching table in {arguments.folder / 'tensors'}")
    print("| Model | Size | Shards | Tensors | Experts | Kinds read | CPU seconds to open |")
    print("|---|---|---|---|---|---|---|")
    for path in paths:
        print(check_model(arguments.folder / f"{path.stem}.json", read_table(path.read_text())), flush=True)


if __name__ == "__main__":
    main()
