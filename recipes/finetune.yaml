# Fine-tunes a 1.3B-parameter MoE with LoRA on two clusters of one process each, on this machine. Each cluster holds
# 16 of the 32 experts of every layer, with their adapters. The model (2.7 GB) is downloaded on first use.
name: finetune

model:
  pretrained: ibm-granite/granite-3.1-1b-a400m-instruct
  lora: {r: 8, lora_alpha: 32} # attention and routed experts

data:
  # Model-written conversations that teach five facts about an invented cluster. The evaluation file asks for the same
  # facts in other words.
  domains:
    helpdesk: {source: files, files: data/helpdesk.jsonl, eval_files: data/helpdesk-eval.jsonl}
  sequence_length: 128

topology: topologies/two-local.yaml

train:
  epochs: 3
  global_batch_size: 6
  learning_rate: 1e-3
  min_learning_rate: 1e-4
  warmup_steps: 2
  weight_decay: 0
  eval_every: 9

deepspeed: ../ds_configs/zero1-fp32.json
