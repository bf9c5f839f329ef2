# One epoch in ten steps, with unequal batch shares. The checkpoint of step 6 lies between two outer steps.
name: epoch
model:
  architecture: qwen3_moe
  config: {hidden_size: 4, moe_intermediate_size: 4, num_hidden_layers: 1, num_attention_heads: 2, num_key_value_heads: 1,
    head_dim: 2, num_experts: 4, num_experts_per_tok: 2, tie_word_embeddings: true}
data:
  domains: {text: {source: files, files: text.txt}}
  sequence_length: 30
  eval_sequences: 2
  cache_dir: cache
topology:
  clusters: [{name: alpha, processes: 1}, {name: beta, processes: 1}]
  links: [{between: [alpha, beta], bandwidth: 1 Gbit/s, rtt: 10 ms}]
placement: {policy: replicated}
experts: {exchange: local}
sync: {strategy: local_sgd, every: 4, codec: sign, error_feedback: 1.0}
train: {epochs: 1, global_batch_size: 4, shares: {alpha: 3, beta: 1}, learning_rate: 0.01, checkpoint_every: 6}
deepspeed:
  config: {zero_optimization: {stage: 1, compute_grad_norm: false}}
