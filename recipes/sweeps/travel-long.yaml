# The two best of the sweep `travel` again, over ten times as many steps.
name: travel-long
recipe: ../many-experts.yaml

set: {train.steps: 3000, train.eval_every: 500, train.checkpoint_every: 500}

seeds: [0, 1, 2]

runs:
  - {name: free}
  - {name: deep, set: {experts.dispatch_quantization: int4_int8}}
  - {name: deep-budget-85, set: {experts.dispatch_quantization: int4_int8, experts.traffic_budget: 245 kB}}
