# The best of the sweeps `travel` and `trunk` again, on four clusters of 16 experts each, with the optimizer of `trunk`.
name: four-clusters
recipe: ../many-experts.yaml

set:
  topology: four-local
  data.mixture.gamma: {prose: 0.8, code: 0.2}
  data.mixture.delta: {prose: 0.2, code: 0.8}
  train.learning_rate: 2.0e-2
  train.muon_momentum: 0.8
  train.betas: [0.8, 0.95]

seeds: [2, 3, 4, 5] # the settings were chosen on 0 and 1

runs:
  - {name: exact}
  - name: sparse # each cluster sends to three others, twice what an all-reduce does: so half as many values
    set:
      sync:
        strategy: diloco
        every: 2
        codec: [{topk: {k: 1, block: 16}}, {sign: {block: 512}}]
        error_feedback: 0.75
        outer: {learning_rate: 1.7, momentum: 0}
  - {name: deep, set: {experts.dispatch_quantization: int4_int8}}
  - {name: deep-budget-85, set: {experts.dispatch_quantization: int4_int8, experts.traffic_budget: 112 kB}}
