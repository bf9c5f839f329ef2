name: exact-s10
model:
  pretrained: ibm-granite/granite-3.1-1b-a400m-instruct
  lora:
    r: 16
    lora_alpha: 32
  seed: 10
data:
  domains:
    train:
      source: files
      files: train.jsonl
  sequence_length: 256
  eval_sequences: 2
  seed: 10
topology:
  clusters:
  - name: alpha
    processes: 1
    address: localhost
  - name: beta
    processes: 1
    address: localhost
  links:
  - between:
    - alpha
    - beta
    bandwidth: 500 Mbit/s
    one_way: 10 ms
train:
  steps: 30
  global_batch_size: 8
  learning_rate: 0.0005
  warmup_steps: 3
  weight_decay: 0
  eval_every: 0
  checkpoint_every: 0
  seed: 10
deepspeed:
  config:
    zero_optimization:
      stage: 1
      compute_grad_norm: false
