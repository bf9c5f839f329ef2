# Tensor parallelism in one of two clusters. The two ranks of alpha read the same sequences. Each computes half of the
# attention heads and dispatches half of the tokens. The ranks of beta are data-parallel.
#
#   moe-fragment launch recipes/tensor-parallel.yaml
name: tensor-parallel

model:
  architecture: moe_fragment
  config:
    hidden_size: 128
    intermediate_size: 256
    moe_intermediate_size: 128
    num_hidden_layers: 4
    num_attention_heads: 4
    num_key_value_heads: 2
    head_dim: 32
    num_experts: 16
    num_experts_per_tok: 4
    qk_norm: true
    router_aux_loss_coef: 0.01

data:
  sequence_length: 256

topology: topologies/two-by-two.yaml

experts:
  expert_parallel: true # tensor parallelism does not split the routed experts

fabric:
  emulate: true

train:
  steps: 100
  global_batch_size: 16
  learning_rate: 6e-3
  min_learning_rate: 3e-4
  warmup_steps: 20
  eval_every: 50
  checkpoint_every: 50

deepspeed:
  config: ../ds_configs/zero2-fp32.json
  clusters:
    alpha: ../ds_configs/tensor2-zero2-fp32.json
