# The base recipe of the sweep `task`: a short LoRA fine-tune on two clusters of one process each, on this machine.
name: task

model:
  pretrained: ibm-granite/granite-3.1-1b-a400m-instruct
  lora: {r: 16, lora_alpha: 32} # attention and routed experts

data:
  domains:
    train: {source: files, files: train.jsonl} # yours, in the current directory
  sequence_length: 256
  eval_sequences: 32

topology: topologies/two-local.yaml

train:
  steps: 100
  global_batch_size: 8
  learning_rate: 5e-4
  warmup_steps: 3
  weight_decay: 0
  eval_every: 20

deepspeed: ../ds_configs/zero1-fp32.json
