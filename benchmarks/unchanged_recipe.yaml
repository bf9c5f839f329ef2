# The recipe of the strategy cases. The batch does not divide evenly among the clusters, so that weighting matters.
model:
  config: {hidden_size: 16, intermediate_size: 16, moe_intermediate_size: 16, num_hidden_layers: 2, num_attention_heads: 2,
    num_key_value_heads: 1, head_dim: 8, num_experts: 8, num_experts_per_tok: 2, scoring: sigmoid, router_bias: true,
    router_bias_update_rate: 0.01, router_aux_loss_coef: 0.01, attention_dropout: 0.1}
data:
  sequence_length: 32
  eval_sequences: 8
topology:
  clusters: [{name: alpha, processes: 1}, {name: beta, processes: 1}]
  links: [{between: [alpha, beta], bandwidth: 1 Gbit/s, rtt: 10 ms}]
train: {steps: 12, global_batch_size: 7, learning_rate: 0.01, min_learning_rate: 0.003, warmup_steps: 2, eval_every: 5,
  checkpoint_every: 7, keep_best_checkpoint: false}
deepspeed:
  config: {zero_optimization: {stage: 1, compute_grad_norm: false}}
