# The effect of reducing cross-cluster token traffic on the loss.
#
# Unrestricted dispatch sends 1.13 MB per step and direction, int8 352 kB, and int4_int8 289 kB. Budget runs are named
# after the percentage of that traffic that they allow. Runs close to the baseline have more seeds.
name: travel
recipe: ../many-experts.yaml

seeds: [0, 1, 2]

runs:
  - {name: free, seeds: &many [0, 1, 2, 3, 4, 5, 6, 7]}
  - {name: safe, seeds: *many, set: {experts.dispatch_quantization: int8_bf16}}
  - {name: half, seeds: *many, set: {experts.dispatch_quantization: int8}}
  - {name: deep, seeds: *many, set: {experts.dispatch_quantization: int4_int8}}
  - {name: half-budget-65, set: {experts.dispatch_quantization: int8, experts.traffic_budget: 228 kB}}
  - {name: half-budget-45, set: {experts.dispatch_quantization: int8, experts.traffic_budget: 158 kB}}
  - {name: half-budget-20, set: {experts.dispatch_quantization: int8, experts.traffic_budget: 70 kB}}
  - {name: deep-budget-85, seeds: *many, set: {experts.dispatch_quantization: int4_int8, experts.traffic_budget: 245 kB}}
  - {name: deep-budget-60, set: {experts.dispatch_quantization: int4_int8, experts.traffic_budget: 173 kB}}
  - {name: every-2, set: {experts.exchange_every: 2}}
  - {name: every-10, set: {experts.exchange_every: 10}}
  - {name: every-10-deep-budget-60, set: {experts.exchange_every: 10, experts.dispatch_quantization: int4_int8, experts.traffic_budget: 17.3 kB}}
  - {name: home-bias-1, set: {experts.locality_bias: 1.0}}
  - {name: one-cluster, set: {model.config.n_group: 2, model.config.topk_group: 1}}
  - {name: stay, set: {experts.exchange: local}}
