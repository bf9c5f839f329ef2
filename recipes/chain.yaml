# Pipeline parallelism across three clusters. Layers, with all their experts, are partitioned by speed and memory. Only
# activations and their gradients cross the links, between neighbors in topology order.
#
#   moe-fragment launch recipes/chain.yaml
name: chain

model:
  architecture: moe_fragment
  config:
    hidden_size: 128
    intermediate_size: 256
    moe_intermediate_size: 64
    num_hidden_layers: 6
    num_attention_heads: 4
    num_key_value_heads: 2
    head_dim: 32
    num_experts: 8
    num_experts_per_tok: 2
    qk_norm: true
    router_aux_loss_coef: 0.01

data:
  sequence_length: 128

topology: topologies/three-local.yaml

cross_cluster_pipeline:
  layers: measured # or {campus: 3, metro: 2, spot: 1}
  activation_quantization: int8

fabric:
  emulate: true

train:
  steps: 100
  global_batch_size: 16
  gradient_accumulation_steps: 8 # more micro-batches shrink the pipeline bubble
  learning_rate: 6e-3
  min_learning_rate: 3e-4
  warmup_steps: 20
  eval_every: 50
  checkpoint_every: 25 # when a cluster is lost, all roll back to the last checkpoint

deepspeed: ../ds_configs/zero1-fp32.json
