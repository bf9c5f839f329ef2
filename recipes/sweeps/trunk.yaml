# Trunk sync with 1 % of the traffic of all-reduce, on two clusters.
#
# The settings were chosen on seed 0, which is therefore excluded. Lower inner momentum also helps all-reduce.
name: trunk
recipe: ../many-experts.yaml

set: {train.learning_rate: 2.0e-2, train.muon_momentum: 0.8, train.betas: [0.8, 0.95]}

seeds: [1, 2, 3, 4, 5, 6]

runs:
  - {name: exact}
  - name: sparse
    set:
      sync:
        strategy: diloco
        every: 2
        codec: [{topk: {k: 1, block: 8}}, sign]
        error_feedback: 0.7
        outer: {learning_rate: 1.7, momentum: 0}
  - {name: rare, seeds: [1, 2, 3], set: {sync: {strategy: diloco, every: 15, codec: int4}}}
  - {name: rare-fitted, seeds: [1, 2, 3], set: {sync: {strategy: diloco, every: 15, codec: int4, outer: {auto_scale: true}}}}
