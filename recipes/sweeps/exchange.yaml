# Loss, traffic and memory of four ways to train the routed experts, with DiLoCo on four clusters.
#
# As in large MoE models, the experts hold most parameters (90 %). All runs share their initial weights and batches.
name: exchange
recipe: ../many-experts.yaml

set:
  topology: four-local
  model:
    architecture: qwen3_moe
    config: {hidden_size: 64, moe_intermediate_size: 48, num_hidden_layers: 2, num_attention_heads: 4,
      num_key_value_heads: 2, head_dim: 16, num_experts: 32, num_experts_per_tok: 4, norm_topk_prob: true,
      router_aux_loss_coef: 0.01}
  data.mixture: {} # every cluster reads both prose and code
  train.optimizer: adamw
  train.learning_rate: 4.0e-3
  train.eval_every: 150
  train.checkpoint_every: 0
  # In the sweep `compression`, the default outer momentum of 0.9 is too high for a run of 300 steps.
  sync: {strategy: diloco, every: 10, outer: {momentum: 0.5}}

runs:
  - {name: full-replication, set: {placement.policy: replicated, experts.exchange: local}}
  - {name: token-exchange, set: {experts.exchange: tokens}}
  - {name: frozen-replicas, set: {experts.exchange: replicas}}
  - {name: masking, set: {experts.exchange: local}}
