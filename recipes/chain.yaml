# A pipeline across three clusters: each holds some of the layers with all their experts, as many as its speed and memory
# allow. Nothing crosses but hidden vectors and their gradients, between neighbours in the order of the topology.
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

chain:
  layers: measured # or {campus: 3, metro: 2, spot: 1}
  rows: half # 8 bits a channel

fabric:
  emulate: true

train:
  steps: 100
  batch: 16
  accumulation: 8 # micro-batches: the more there are, the less of a step the chain takes to fill and to drain
  learning_rate: 6e-3
  min_learning_rate: 3e-4
  warmup_steps: 20
  eval_every: 50
  checkpoint_every: 25 # when a cluster is lost, all go back to the last one

deepspeed: ../ds_configs/zero1-fp32.json
