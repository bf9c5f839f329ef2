# A model with fine-grained routing (top-8 of 64 experts) that trains in half a minute on two cores. Two clusters hold
# half of the experts each and read different data. Several sweeps use it. Links are not emulated, because their speed
# does not affect the loss.
name: many-experts

model:
  architecture: moe_fragment
  config:
    hidden_size: 64
    intermediate_size: 128
    moe_intermediate_size: 16
    num_hidden_layers: 2
    num_attention_heads: 4
    num_key_value_heads: 2
    head_dim: 16
    num_experts: 64
    num_experts_per_tok: 8
    qk_norm: true
    router_aux_loss_coef: 0.01

data:
  sequence_length: 64
  eval_sequences: 256
  mixture:
    alpha: {prose: 0.8, code: 0.2}
    beta: {prose: 0.2, code: 0.8}

topology: topologies/two-local.yaml

train:
  steps: 300
  global_batch_size: 16
  optimizer: muon
  learning_rate: 1e-2 # doubling it does not lower the final loss; halving it raises the loss by 6 %
  warmup_steps: 20
  eval_every: 100

deepspeed: ../ds_configs/zero1-fp32.json
