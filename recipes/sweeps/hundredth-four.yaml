# The sweep `hundredth` on four clusters. Each sends to three others, twice what an all-reduce does: so half the bits.
name: hundredth-four
recipe: ../many-experts.yaml

set:
  model.config.hidden_size: 128
  model.config.num_attention_heads: 8
  model.config.num_key_value_heads: 4
  topology: four-local
  data.mixture.gamma: {prose: 0.8, code: 0.2}
  data.mixture.delta: {prose: 0.2, code: 0.8}
  data.eval_sequences: 1024
  train.steps: 1000
  train.warmup_steps: 150
  train.eval_every: 1000

seeds: [1, 2, 3, 4, 5, 6, 7, 8]

runs:
  - {name: exact}
  - name: pursuit
    set:
      sync:
        strategy: diloco
        every: 2
        codec: {pursuit: {bits: 0.315}}
        error_feedback: 0.9
        outer: {learning_rate: 1.3, momentum: 0}
