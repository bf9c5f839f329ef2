# The sweep `hundredth` on four clusters. Each sends to three others, twice what an all-reduce does: so half the bits.
name: hundredth-four
recipe: ../many-experts.yaml

set:
  topology: four-local
  data.mixture.gamma: {prose: 0.8, code: 0.2}
  data.mixture.delta: {prose: 0.2, code: 0.8}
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
        codec: {pursuit: {bits: 0.315}}
        error_feedback: 0.9
        outer: {learning_rate: 1.3, momentum: 0}
