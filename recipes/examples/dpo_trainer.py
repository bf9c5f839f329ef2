"""DPO with TRL's DPOTrainer and LoRA on all experts. Each rank loads only its part. Needs `pip install trl`."""

import argparse

from datasets import load_dataset
from peft import LoraConfig
from trl import DPOConfig, DPOTrainer

from moe_fragment import FleetManager, FleetTrainerMixin


class FleetDPOTrainer(FleetTrainerMixin, DPOTrainer):
    pass


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument(
    "--model", default="ibm-granite/granite-3.1-1b-a400m-instruct", help="hub name or directory"
)
parser.add_argument("--data", required=True, help="JSON Lines file with prompt, chosen and rejected")
parser.add_argument("--steps", type=int, default=20, help="number of optimizer steps")
args = parser.parse_args()

with FleetManager.from_env() as fleet:
    on_cpu = fleet.device.type == "cpu"
    config = DPOConfig(
        "runs/dpo-output",
        max_steps=args.steps,
        per_device_train_batch_size=2,
        pad_to_multiple_of=None,
        learning_rate=5e-4,
        logging_steps=1,
        eval_strategy="steps",
        eval_steps=10,
        save_steps=10,
        bf16=not on_cpu,
        use_cpu=on_cpu,
    )
    data = load_dataset("json", data_files=args.data, split="train").train_test_split(0.1, seed=0)
    trainer = FleetDPOTrainer(
        fleet=fleet,
        model=fleet.build(args.model, lora=LoraConfig(target_modules="all-linear")),
        args=config,
        train_dataset=data["train"],
        eval_dataset=data["test"],
    )
    trainer.train()
    trainer.save_model()
