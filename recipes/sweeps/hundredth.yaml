# A trunk in a hundredth of the bytes of an exact sum, on two clusters: docs/experiments/compression.md.
name: hundredth
recipe: ../many-experts.yaml

set:
  train.steps: 1000
  train.eval_every: 250
  train.learning_rate: 2.0e-2
  train.muon_momentum: 0.8
  train.betas: [0.8, 0.95]

seeds: [6, 7, 8, 9] # the settings were chosen on others

runs:
  - {name: exact}
  - name: pursuit
    set:
      sync:
        strategy: diloco
        every: 2
        codec: {pursuit: {bits: 0.63}}
        error_feedback: 0.9
        outer: {learning_rate: 1.3, momentum: 0}
