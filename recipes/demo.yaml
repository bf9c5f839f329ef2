# Two clusters of one process each on this machine, joined by an emulated 500 Mbit/s, 20 ms link, train a small
# mixture-of-experts model on the built-in corpus. Cluster alpha reads mostly prose, beta mostly code; each holds
# half of the experts.
name: demo

model:
  architecture: moe_fragment
  config:
    hidden_size: 128
    intermediate_size: 256
    moe_intermediate_size: 128
    num_hidden_layers: 2
    num_attention_heads: 4
    num_key_value_heads: 2
    head_dim: 32
    num_experts: 8
    num_experts_per_tok: 2
    qk_norm: true
    router_aux_loss_coef: 0.01

data:
  sequence_length: 128
  mixture:
    alpha: {prose: 0.8, code: 0.2}
    beta: {prose: 0.2, code: 0.8}

topology: topologies/two-local.yaml

placement:
  policy: even

fabric:
  emulate: true

train:
  steps: 300
  global_batch_size: 16
  learning_rate: 1e-2
  min_learning_rate: 3e-4
  warmup_steps: 10
  eval_every: 100
  checkpoint_every: 100

deepspeed: ../ds_configs/zero1-fp32.json
