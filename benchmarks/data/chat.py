"""Compare the tokenization of chat data with TRL's `SFTTrainer`, from a JSONL file to tokens with loss masks on disk.

This package runs all its content checks. TRL uses `assistant_only_loss` if it has a training template for the model,
and otherwise computes no masks. Both start with empty caches, in one process, and use the same vocabulary. The
conversations are drawn from the built-in prose, so that no message repeats.
"""

from __future__ import annotations

import json
import random
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks import fleet
from moe_fragment.import_speedup import heavy_imports

with heavy_imports():
    import datasets
    import trl
    from transformers import AutoModelForCausalLM, LlamaConfig

    from moe_fragment.data.corpus import TEXT, prose_documents
    from moe_fragment.data.domains import open_domain
    from moe_fragment.data.tokenizer import load_tokenizer
    from moe_fragment.settings.data import DataConfig

LENGTH = 8192
WORKLOADS = {"short": 4000, "long": 300, "multi-turn": 500, "tools": 500, "agent": 60}
"""The number of rows of each kind of conversation. Nearly every `agent` row has another sequence of roles."""
TEMPLATES = {
    "own": [],
    "qwen3": ["<|im_start|>", "<|im_end|>", "<think>", "</think>", "<tool_call>", "</tool_call>"],
    "gptoss": ["<|start|>", "<|end|>", "<|message|>", "<|channel|>", "<|call|>", "<|return|>"],
}
"""The tokenizer's own template and two of TRL's, with the tokens that they need."""


def conversation(workload: str, words: list[str], generator: random.Random) -> dict[str, Any]:
    """Return a random row of `workload`."""

    def text(count: int) -> str:
        return " ".join(generator.choices(words, k=count))

    question_words, answer_words = {"short": (10, 15), "long": (200, 800)}.get(workload, (25, 60))
    turns = generator.randint(
        *{"multi-turn": (2, 8), "tools": (1, 3), "agent": (5, 10)}.get(workload, (1, 1))
    )
    messages: list[dict[str, Any]] = []
    tools = []
    for _ in range(turns):
        messages.append({"role": "user", "content": text(question_words)})
        for _ in range({"tools": 1, "agent": generator.randint(0, 2)}.get(workload, 0)):
            name = f"tool_{generator.randrange(10**6)}"
            parameters = {
                "type": "object",
                "properties": {"query": {"type": "string", "description": text(8)}},
            }
            tools.append(
                {
                    "type": "function",
                    "function": {"name": name, "description": text(15), "parameters": parameters},
                }
            )
            call = {"type": "function", "function": {"name": name, "arguments": {"query": text(5)}}}
            messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
            messages.append({"role": "tool", "content": text(40)})
        messages.append({"role": "assistant", "content": text(answer_words)})
    return {"messages": messages, "tools": json.dumps(tools)} if tools else {"messages": messages}


def run_package(path: Path, tokenizer: Any) -> float:
    """Return the CPU seconds that this package takes."""
    domains = {"chat": {"source": "files", "files": str(path)}}
    cache = tempfile.mkdtemp(dir=path.parent)
    config = DataConfig.model_validate({"domains": domains, "cache_dir": cache, "sequence_length": LENGTH})
    start_s = time.process_time()
    open_domain(config, "chat", "only", 1, tokenizer)
    return time.process_time() - start_s


def run_trl(path: Path, tokenizer: Any, *, masks: bool) -> float:
    """Return the CPU seconds that TRL takes to load and prepare the dataset, without the rest of its setup."""
    cache = tempfile.mkdtemp(dir=path.parent)
    durations_s = []

    class TimedTrainer(trl.SFTTrainer):
        def _prepare_dataset(self, *args: Any, **kwargs: Any) -> Any:
            start_s = time.process_time()
            prepared = super()._prepare_dataset(*args, **kwargs)
            durations_s.append(time.process_time() - start_s)
            return prepared

    start_s = time.process_time()
    dataset = datasets.Dataset.from_json(str(path), cache_dir=cache)
    durations_s.append(time.process_time() - start_s)
    shape = LlamaConfig(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2)
    options = trl.SFTConfig(
        cache, max_length=LENGTH, assistant_only_loss=masks, use_cpu=True, bf16=False, report_to=[]
    )
    TimedTrainer(
        AutoModelForCausalLM.from_config(shape), options, train_dataset=dataset, processing_class=tokenizer
    )
    return sum(durations_s)


def tokenizer_with(name: str, template: str) -> Any:
    """Load the tokenizer `name` with one of `TEMPLATES`."""
    tokenizer: Any = load_tokenizer(name)
    if template != "own":
        tokenizer.add_tokens(TEMPLATES[template], special_tokens=True)
        tokenizer.chat_template = (
            Path(trl.__file__).parent / "chat_templates" / f"{template}.jinja"
        ).read_text()
    return tokenizer


def write_workload(home: Path, workload: str, rows: int) -> Path:
    """Write `rows` conversations to a file in `home`, and return its path."""
    words = " ".join(prose_documents()[TEXT]).split()
    generator = random.Random(0)
    path = home / f"{workload}.jsonl"
    path.write_text("".join(json.dumps(conversation(workload, words, generator)) + "\n" for _ in range(rows)))
    return path


def compare(path: Path, tokenizer: Any, turns: int, *, masks: bool) -> dict[str, float]:
    """Time both in turn, and return the medians."""
    times_s = [(run_package(path, tokenizer), run_trl(path, tokenizer, masks=masks)) for _ in range(turns)]
    return {
        "package_s": statistics.median(package_s for package_s, _ in times_s),
        "trl_s": statistics.median(trl_s for _, trl_s in times_s),
        "ratio": statistics.median(trl_s / package_s for package_s, trl_s in times_s),
    }


def main() -> None:
    parser = fleet.command_line("chat", __doc__, "  speed          TRL's CPU time divided by this package's")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of rows (default: 1)")
    parser.add_argument("--turns", type=int, default=3, help="repetitions of each method (default: 3)")
    parser.add_argument(
        "--tokenizer",
        default="ibm-granite/granite-3.1-1b-a400m-instruct",
        help="directory or hub name (default: %(default)s)",
    )
    options = parser.parse_args()
    datasets.disable_progress_bars()
    rows = []
    with tempfile.TemporaryDirectory() as home:
        for template in TEMPLATES:
            tokenizer = tokenizer_with(options.tokenizer, template)
            for workload, count in WORKLOADS.items():
                path = write_workload(Path(home), workload, round(count * options.scale))
                result = compare(path, tokenizer, options.turns, masks=template != "own")
                rows.append({"template": template, "workload": workload, **result})
    columns = {
        "template": "{template}",
        "conversations": "{workload}",
        "CPU, s": "{package_s:.2f}",
        "TRL, s": "{trl_s:.2f}",
        "**speed**": "**{ratio:.2f}**",
    }
    fleet.answer("chat", {"chat": rows}, fleet.table(columns, rows), as_json=options.json)


if __name__ == "__main__":
    main()
