# What it costs in loss that fewer bytes of tokens cross between clusters: docs/experiments/travel.md.
#
# Free tokens take 1.13 MB of the link in a step, each way; 352 kB as `half`, 289 kB as `deep`. Budgets are named after
# the per cent of that which they allow. What is near the free runs has more seeds.
name: travel
recipe: ../many-experts.yaml

seeds: [0, 1, 2]

runs:
  - {name: free, seeds: &many [0, 1, 2, 3, 4, 5, 6, 7]}
  - {name: safe, seeds: *many, set: {experts.rows: safe}}
  - {name: half, seeds: *many, set: {experts.rows: half}}
  - {name: deep, seeds: *many, set: {experts.rows: deep}}
  - {name: half-budget-65, set: {experts.rows: half, experts.link_bytes: 228 kB}}
  - {name: half-budget-45, set: {experts.rows: half, experts.link_bytes: 158 kB}}
  - {name: half-budget-20, set: {experts.rows: half, experts.link_bytes: 70 kB}}
  - {name: deep-budget-85, seeds: *many, set: {experts.rows: deep, experts.link_bytes: 245 kB}}
  - {name: deep-budget-60, set: {experts.rows: deep, experts.link_bytes: 173 kB}}
  - {name: every-2, set: {experts.exchange_every: 2}}
  - {name: every-10, set: {experts.exchange_every: 10}}
  - {name: every-10-deep-budget-60, set: {experts.exchange_every: 10, experts.rows: deep, experts.link_bytes: 17.3 kB}}
  - {name: home-bias-1, set: {experts.home_bias: 1.0}}
  - {name: one-cluster, set: {model.config.n_group: 2, model.config.topk_group: 1}}
  - {name: stay, set: {experts.exchange: local}}
