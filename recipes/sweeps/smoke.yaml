# The smallest sweep: two runs of six steps, about a minute. Tests run it.
name: smoke
recipe: ../demo.yaml

set:
  model.config: {hidden_size: 32, intermediate_size: 64, moe_intermediate_size: 32, num_hidden_layers: 2,
    num_attention_heads: 2, num_key_value_heads: 1, head_dim: 16, num_experts: 4, num_experts_per_tok: 2}
  data.sequence_length: 64
  data.eval_sequences: 8
  train.steps: 6
  train.warmup_steps: 0
  train.global_batch_size: 4
  train.eval_every: 2
  train.checkpoint_every: 3

runs:
  - {name: allreduce}
  - name: diloco-int8
    set:
      experts.exchange: local
      sync: {strategy: diloco, every: 3, codec: int8}
