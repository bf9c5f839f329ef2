"""Exports the model of a running script into a directory that, as with `save_pretrained`, may already have files."""

from __future__ import annotations

import logging
import re
import shutil
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import torch

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.checkpoint.frozen_record import FrozenRecord
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.data.tokenizer import export_tokenizer
from moe_fragment.export.base_comparison import ADAPTER_CONFIG, BaseDifference, mark_adapter
from moe_fragment.export.card import write_model_card
from moe_fragment.export.errors import BASE_OPTION
from moe_fragment.export.provenance import RunFiles
from moe_fragment.export.result import Exported
from moe_fragment.export.writing import write_model
from moe_fragment.models.peft_support import PEFT_PREFIX, adapter_of, unused_adapters
from moe_fragment.models.pretrained.loading import GENERATION
from moe_fragment.models.save_guard import is_sharded

log = logging.getLogger(__name__)

_STAGING = ".save_model"
_WEIGHT_FILES = re.compile(r"model(-\d+-of-\d+)?\.safetensors(\.index\.json)?")
_ARGUMENTS = {
    "omit --adapter": "pass merge=True",
    BASE_OPTION: "to `moe-fragment export --base`",
    "--dtype fp32": "dtype=torch.float32",
    "export with --dtype bf16": "save with dtype=torch.bfloat16",
}
"""How the advice in the messages of `moe-fragment export` reads for a script."""


@dataclass(frozen=True, kw_only=True)
class ModelWriter:
    """Writes the model of `state` to `out`. For `merge` and `dtype`, see `FleetManager.save_model`.

    Attributes:
        outermost: the model with the wrappers through which it is trained.
        cluster_directory: the run directory of this cluster.
    """

    state: TrainState
    outermost: torch.nn.Module
    cluster_directory: Path
    out: Path
    merge: bool
    dtype: torch.dtype | None

    @property
    def is_adapter(self) -> bool:
        """Whether only the adapter is written."""
        base = self.state.info.base
        has_adapter = hasattr(self.state.model, "peft_config") or (base is not None and base.lora is not None)
        return has_adapter and not self.merge

    @property
    def peft_model(self) -> Any:
        """The `PeftModel` that saves the adapter, or None if this package writes the files."""
        wrappers = (item for item in self.outermost.modules() if hasattr(type(item), "get_base_model"))
        return next(wrappers, None) if self.is_adapter else None

    def select_frozen(
        self, records: Collection[FrozenRecord], difference: BaseDifference | None
    ) -> list[str]:
        """Return the frozen tensors to take from the live model. `difference` is None if there is no base to read."""
        tensors = {name: tensor for record in records for name, tensor in record.tensors.items()}
        if self.peft_model is None:
            # Only peft writes several adapters. An export would mistake their tensors for those of the trained one.
            unused = unused_adapters(self.state.model, self.state.shapes)
            tensors = {name: tensor for name, tensor in tensors.items() if adapter_of(name) not in unused}
        adapters = set(getattr(self.state.model, "peft_config", ()))
        names = {name for name in tensors if adapters.intersection(name.split("."))}
        if not self.is_adapter:
            used = [name for name in tensors if ".original_module." not in name]
            names.update(used if difference is None else difference.changed)
        elif self.peft_model is not None and difference is not None:  # peft may save the embeddings
            names.update(name for name in difference.changed if not tensors[name].experts)
        return sorted(names)

    def check(self) -> None:
        """Raise for unusable arguments before any weights are transferred."""
        if self.dtype not in (None, torch.float64, torch.float32, torch.float16, torch.bfloat16):
            raise CheckpointError(f"dtype: expected a dtype such as torch.bfloat16, got {self.dtype!r}")
        info = self.state.info
        base = info.base.name if info.base else info.config.get("_name_or_path")
        if base and Path(base).resolve() == self.out.resolve():
            raise CheckpointError(
                f"{self.out} holds the base model, which the run needs; choose another directory"
            )
        self.out.mkdir(parents=True, exist_ok=True)
        TemporaryFile(dir=self.out).close()
        if not self.is_adapter and (self.out / ADAPTER_CONFIG).exists():
            raise CheckpointError(
                f"{self.out} holds an adapter, which from_pretrained would apply to the model; choose another directory"
            )

    def write(
        self, checkpoints: Sequence[Checkpoint], difference: BaseDifference, warnings: list[str]
    ) -> None:
        """Write the model. Each checkpoint supplies the parameters that those before it lack.

        The checkpoints must also hold the frozen tensors that `select_frozen` has named for `difference`.

        An earlier model in the directory is replaced only when the new one is complete.
        """
        first, *others = checkpoints
        joined = ConsolidatedModel(
            {"own": first} | {f"other/{index}": item for index, item in enumerate(others)}
        )
        staged = self.out / _STAGING / self.out.resolve().name  # the name is the title of the model card
        shutil.rmtree(staged.parent, ignore_errors=True)
        try:
            if self.peft_model is not None:
                self._write_with_peft(self.peft_model, joined, staged)
                warnings = self._describe_adapter(first, staged, difference, warnings)
            else:
                warnings = self._export(joined, first, staged, difference, warnings)
            self._publish(staged)
        except CheckpointError as error:
            raise CheckpointError(_for_script(str(error))) from None
        finally:
            shutil.rmtree(staged.parent, ignore_errors=True)
        for warning in warnings:
            log.warning("%s: %s", self.out, _for_script(warning))

    def _export(
        self,
        joined: ConsolidatedModel,
        first: Checkpoint,
        staged: Path,
        difference: BaseDifference,
        warnings: list[str],
    ) -> list[str]:
        model = self.state.model
        dtype = self.dtype or (torch.float32 if self.is_adapter else model.dtype)
        exported = write_model(
            joined,
            first,
            RunFiles(self.cluster_directory),
            staged,
            cast=dtype,
            adapter=self.is_adapter,
            warnings=warnings,
            difference=difference,
        )
        if self.state.info.base is None and not exported.adapter and model.can_generate():
            model.generation_config.to_json_file(staged / GENERATION)  # the script may have changed it
        for note in exported.fidelity.notes:
            log.info("%s: %s", self.out, note)
        return exported.warnings

    def _write_with_peft(self, peft_model: Any, joined: ConsolidatedModel, staged: Path) -> None:
        """Let peft save the adapter that a script added. This supports all peft methods, and needs no base model."""
        tensors = {
            name: tensor.detach()
            for name, tensor in (
                *peft_model.named_parameters(remove_duplicate=False),
                *peft_model.named_buffers(),
            )
            if not is_sharded(tensor)
        }
        for name, parameter in self.state.model.named_parameters():
            if parameter.requires_grad and self.state.model.fragmented.expert_ids(name) is not None:
                raise CheckpointError(
                    f"the run also trained {name}, which is outside its adapter; pass merge=True"
                )
            if name in joined.outline:
                tensors[PEFT_PREFIX + name] = joined.read(name).to(self.dtype or torch.float32)
        peft_model.save_pretrained(
            staged, state_dict={name: item for name, item in tensors.items() if item.numel()}
        )
        if (self.cluster_directory / "tokenizer").is_dir():
            export_tokenizer(self.cluster_directory / "tokenizer", staged)

    def _describe_adapter(
        self, first: Checkpoint, staged: Path, difference: BaseDifference, warnings: list[str]
    ) -> list[str]:
        """Replace peft's model card, which would name a local base as one on the hub. Return all warnings."""
        architecture = type(self.state.model).__name__
        is_plain = architecture.endswith("ForCausalLM") and (staged / ADAPTER_CONFIG).exists()
        exported = Exported(
            staged,
            first.manifest.step,
            architecture,
            adapter=True,
            warnings=[*mark_adapter(staged, difference), *difference.warnings, *warnings],
            has_loadable_base=is_plain and not difference.warnings,
        )
        files = RunFiles(self.cluster_directory)
        write_model_card(exported, first.manifest, None, files, fits_base=not difference.changed)
        return exported.warnings

    def _publish(self, staged: Path) -> None:
        """Move the staged files into place. The configuration comes last, so that a mix of two models never loads."""
        config = ADAPTER_CONFIG if self.is_adapter else "config.json"
        (self.out / config).unlink(missing_ok=True)
        for path in self.out.iterdir():
            if not self.is_adapter and _WEIGHT_FILES.fullmatch(path.name):
                path.unlink()
        for path in sorted(filter(Path.is_file, staged.rglob("*")), key=lambda path: path.name == config):
            target = self.out / path.relative_to(staged)
            target.parent.mkdir(parents=True, exist_ok=True)
            path.replace(target)


def _for_script(message: str) -> str:
    for flag, argument in _ARGUMENTS.items():
        message = message.replace(flag, argument)
    return message
