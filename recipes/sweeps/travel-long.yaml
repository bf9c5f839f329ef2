# The two best of the sweep `travel` again, over ten times as many steps: docs/experiments/travel.md.
name: travel-long
recipe: ../many-experts.yaml

set: {train.steps: 3000, train.eval_every: 500, train.checkpoint_every: 500}

seeds: [0, 1, 2]

runs:
  - {name: free}
  - {name: deep, set: {experts.rows: deep}}
  - {name: deep-budget-85, set: {experts.rows: deep, experts.link_bytes: 245 kB}}
