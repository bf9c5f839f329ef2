# Expert parallelism inside two clusters of two ranks each: every rank holds a quarter of the experts. A token is sent
# to its expert's cluster and then to the owning rank. ZeRO-3 shards all other parameters.
#
#   moe-fragment launch recipes/expert-parallel.yaml
name: expert-parallel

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
  expert_parallel: true # or each rank's share, such as {alpha: [2, 1]}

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

deepspeed: ../ds_configs/zero3-fp32.json
