"""Supervised fine-tuning with TRL's SFTTrainer and LoRA. Needs `pip install trl`."""

import argparse
from pathlib import Path

import torch
from datasets import load_dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument(
    "--model", default="ibm-granite/granite-3.1-1b-a400m-instruct", help="hub name or directory"
)
parser.add_argument(
    "--data", default=str(Path(__file__).parents[1] / "data/helpdesk.jsonl"), help="JSON Lines file"
)
parser.add_argument("--steps", type=int, default=20, help="number of optimizer steps")
args = parser.parse_args()

has_gpu = torch.accelerator.is_available()
config = SFTConfig(
    "runs/sft-output",
    max_steps=args.steps,
    per_device_train_batch_size=2,
    learning_rate=1e-3,
    logging_steps=1,
    save_steps=10,
    save_total_limit=2,
    bf16=has_gpu,
    use_cpu=not has_gpu,
)
trainer = SFTTrainer(
    model=args.model,
    args=config,
    train_dataset=load_dataset("json", data_files=args.data, split="train"),
    peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "k_proj", "v_proj", "o_proj"]),
)
trainer.train()
trainer.save_model()
