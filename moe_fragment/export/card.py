"""Writes the model card and the training stages of an export. Both get published, so they name no path or host."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import yaml
from huggingface_hub import metadata_load
from transformers import CONFIG_MAPPING

from moe_fragment._version import __version__
from moe_fragment.checkpoint.format import Manifest
from moe_fragment.data.tokenizer import has_custom_code
from moe_fragment.export.files import BASE_CARD
from moe_fragment.export.provenance import RunFiles, describe_stages
from moe_fragment.export.publishing import number_clusters, redact, repository_name, upload_command
from moe_fragment.export.result import Exported
from moe_fragment.export.stage_tables import data_table, describe_objective, escape, stages_table
from moe_fragment.export.stages import STAGES_FILE, Stage, write_stages
from moe_fragment.models.pretrained.loading import GENERATION, Pretrained
from moe_fragment.prose import join_names

_INHERITED = ("license", "license_name", "license_link", "language", "pipeline_tag")
_DEQUANTIZING_CONFIGS = {
    "compressed-tensors": "CompressedTensorsConfig",
    "fp8": "FineGrainedFP8Config",
    "mxfp4": "Mxfp4Config",
}
"""The transformers classes that take `dequantize=True`, by `quant_method`. There is none for `fbgemm_fp8`."""


def write_model_card(
    exported: Exported,
    manifest: Manifest,
    base: Pretrained | None,
    files: RunFiles,
    *,
    fits_base: bool = True,
) -> None:
    """Write `README.md` and `training_stages.json`, and add any warnings about earlier stages to `exported`.

    The card has Hugging Face Hub metadata, the stages with their data, a usage example, the settings, and anything
    that the export omitted or warned of. Pass `fits_base=False` for an adapter of a modified base.
    """
    stages, warnings = describe_stages(manifest, base, files)
    exported.warnings.extend(warnings)
    write_stages(stages, exported.path)
    own = stages[-1]
    blocks = [
        f"---\n{_yaml(_metadata(exported, stages, base, fits_base=fits_base))}\n---",
        f"# {escape(repository_name(exported.path))}",
        _introduction(exported, stages, fits_base=fits_base),
    ]
    if manifest.base and manifest.base.expert_quantization != "none":
        blocks.append(_quantization_note(manifest.base.expert_quantization, exported))
    if (exported.path / BASE_CARD).exists():
        blocks.append(f"The base model's card is in [{BASE_CARD}]({BASE_CARD}).")
    blocks += ["## Training stages", stages_table(stages)]
    blocks += filter(
        None, [data_table(stages), f"[{STAGES_FILE}]({STAGES_FILE}) has the settings of every stage."]
    )

    def publishable(messages: Sequence[str]) -> str:
        return number_clusters(redact("\n".join(messages)), manifest.placement.clusters)

    summary = {"steps": own.step, "clusters": own.clusters, "base revision": own.base_revision}
    sections = {
        "Usage": _usage(exported, base) if exported.has_loadable_base and fits_base else "",
        "Training": _yaml({key: value for key, value in summary.items() if value is not None} | own.settings),
        "Precision": publishable(exported.fidelity.notes),
        "Left out": publishable(exported.left_out),
        "Warnings": publishable(exported.warnings),
        "Upload": upload_command(exported.path, from_inside=True),
    }
    # Unlike a fenced code block, an indented one cannot be ended by its content.
    blocks += [f"## {name}\n\n{textwrap.indent(text, '    ')}" for name, text in sections.items() if text]
    (exported.path / "README.md").write_text("\n\n".join(blocks) + "\n", encoding="utf-8", errors="replace")


def _introduction(exported: Exported, stages: Sequence[Stage], *, fits_base: bool) -> str:
    stage = stages[-1]
    subject = "A mixture-of-experts model"
    if exported.adapter:
        base = stage.base_model or "a mixture-of-experts model"
        subject = f"An adapter ({stage.method}) for {'' if fits_base else 'a modified copy of '}{base}"
    elif stage.base_model:
        subject += f" based on {stage.base_model}"
    objective = f" by {name}" if (name := describe_objective(stage)) else ""
    earlier = [name for name in map(describe_objective, stages[:-1]) if name]
    history = f", after {join_names(dict.fromkeys(earlier))}" if earlier else ""
    return escape(f"{subject}, trained{objective} with moe_fragment {__version__}{history}.")


def _quantization_note(quantization: str, exported: Exported) -> str:
    if quantization == "native":
        note = "During training, the frozen routed experts stayed in the base model's quantized format."
    else:
        note = f"During training, the frozen routed experts were rounded to {quantization}."
    if exported.adapter:
        return note
    return (
        f"{note} This model holds their dequantized values with any adapters merged, so that it matches the model "
        "that was trained and evaluated. Its weights are stored unquantized."
    )


def _metadata(
    exported: Exported, stages: Sequence[Stage], base: Pretrained | None, *, fits_base: bool
) -> dict[str, Any]:
    objectives = [stage.objective for stage in stages if stage.objective and stage.method != "from scratch"]
    tags = ["moe", "moe_fragment", *(name for name in objectives if re.fullmatch(r"[a-z0-9_-]{1,32}", name))]
    if exported.adapter and stages[-1].method == "LoRA":
        tags.append("lora")
    metadata: dict[str, Any] = {
        "library_name": "peft" if exported.adapter else "transformers",
        "pipeline_tag": "text-generation",
        "tags": list(dict.fromkeys(tags)),
    }
    if stages[-1].base_model and fits_base:  # the hub rejects a path here
        metadata["base_model"] = stages[-1].base_model
        metadata["base_model_relation"] = "adapter" if exported.adapter else "finetune"
    if datasets := [dataset.hub_id for stage in stages for dataset in stage.datasets if dataset.hub_id]:
        metadata["datasets"] = list(dict.fromkeys(datasets))
    with suppress(OSError, ValueError, yaml.YAMLError):
        if base is not None and (card := base.source.find("README.md")):
            metadata |= {
                key: value for key, value in (metadata_load(card) or {}).items() if key in _INHERITED
            }
    return metadata


def _usage(exported: Exported, base: Pretrained | None) -> str:
    loader = "AutoModelForImageTextToText" if base and base.is_multimodal else "AutoModelForCausalLM"
    base_arguments = "config.base_model_name_or_path, revision=config.revision"
    if base and exported.adapter and base.source.read_config().get("model_type") not in CONFIG_MAPPING:
        # The Auto classes would ask to run the base's own code. Without the type, the experts would stay random.
        loader = exported.architecture
        base_arguments += f', model_type="{base.config_json["model_type"]}"'
    if exported.adapter and exported.fidelity.lossy_casts:  # peft would round the experts' update away
        base_arguments += ', dtype="float32"'
    trust = ", trust_remote_code=True"
    model_options = trust if exported.needs_remote_code else ""
    base_arguments += model_options
    imports = [loader, "AutoTokenizer"]
    method = base.quantization.get("quant_method", "") if base and exported.adapter else ""
    if config_class := _DEQUANTIZING_CONFIGS.get(method):
        imports.append(config_class)
        base_arguments = (
            f"\n    {base_arguments},\n    quantization_config={config_class}(dequantize=True),\n"
        )
    lines = ["import moe_fragment"] if exported.needs_moe_fragment else []
    lines += ["from peft import PeftConfig, PeftModel"] if exported.adapter else []
    lines += [
        f"from transformers import {', '.join(imports)}",
        "",
        'path = "."  # this directory, or its name on the hub',
    ]
    if (exported.path / "tokenizer_config.json").exists():
        options = trust if has_custom_code(str(exported.path)) else model_options
        lines.append(f"tokenizer = AutoTokenizer.from_pretrained(path{options})")
    if exported.adapter:
        lines += [
            "config = PeftConfig.from_pretrained(path)",
            f"base = {loader}.from_pretrained({base_arguments})",
        ]
        if base and base.new_token_ids:
            lines.append(f"base.resize_token_embeddings({base.vocab_size})")
        if (exported.path / GENERATION).exists():
            lines.append(
                "base.generation_config = base.generation_config.from_pretrained(path)  # stop tokens"
            )
        lines.append("model = PeftModel.from_pretrained(base, path)")
    else:
        lines.append(f"model = {loader}.from_pretrained(path{model_options})")
    return "\n".join(lines)


def _yaml(content: dict[str, Any]) -> str:
    return str(yaml.safe_dump(content, sort_keys=False, allow_unicode=True)).strip()
