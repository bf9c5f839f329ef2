# The sweep `hundredth-four` with the recipe's own model, of half the width and heads, for twice the steps.
name: hundredth-narrow
recipe: ../many-experts.yaml

set:
  topology: four-local
  data.mixture.gamma: {prose: 0.8, code: 0.2}
  data.mixture.delta: {prose: 0.2, code: 0.8}
  data.eval_sequences: 1024
  train.steps: 2000
  train.warmup_steps: 300
  train.eval_every: 2000
  train.checkpoint_every: 500

seeds: [1, 2, 3, 4]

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
  - name: signs
    seeds: [1]
    set:
      sync:
        strategy: diloco
        every: 2
        codec: [{topk: {k: 1, block: 16}}, {sign: {block: 512}}]
        error_feedback: 0.9
        outer: {learning_rate: 1.3, momentum: 0}
