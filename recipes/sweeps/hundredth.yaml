# Trunk sync with 1 % of the traffic of all-reduce, on two clusters.
name: hundredth
recipe: ../many-experts.yaml

set:
  model.config.hidden_size: 128
  model.config.num_attention_heads: 8
  model.config.num_key_value_heads: 4
  data.eval_sequences: 1024
  train.steps: 1000
  train.warmup_steps: 150
  train.eval_every: 1000

seeds: [1, 2, 3, 4, 5, 6, 7]

runs:
  - {name: exact}
  - name: pursuit
    set:
      sync:
        strategy: diloco
        every: 2
        codec: {pursuit: {bits: 0.63}}
        error_feedback: 0.9
        outer: {learning_rate: 1.0, momentum: 0}
  - {name: exact-half-rate, seeds: [1, 2], set: {train.learning_rate: 5.0e-3}} # checks the baseline's tuning
