# Two clusters that each run a two-stage pipeline. For every micro-batch, a stage exchanges tokens with the same stage
# of the other cluster.
#
#   moe-fragment launch recipes/pipeline.yaml
name: pipeline

model:
  architecture: moe_fragment
  activation_checkpointing: true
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
    tie_word_embeddings: true

data:
  sequence_length: 256

topology: topologies/two-by-two.yaml

fabric:
  emulate: true

train:
  steps: 100
  global_batch_size: 16
  gradient_accumulation_steps: 8 # with m micro-batches and 2 stages, the pipeline bubble is 1 / (m + 1)
  learning_rate: 6e-3
  min_learning_rate: 3e-4
  warmup_steps: 20
  eval_every: 50
  checkpoint_every: 50

deepspeed: ../ds_configs/pipeline2-zero1-fp32.json
