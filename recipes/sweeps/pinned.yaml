# Convergence of pre-training with pinned experts on four clusters, under each compression of tokens and gradients.
#
# All runs of a seed share their initial weights and batches.
name: pinned
recipe: ../many-experts.yaml

set:
  topology: four-local
  data.mixture: {} # every cluster reads both prose and code
  experts.dispatch_quantization: int8
  train.eval_every: 30
  train.checkpoint_every: 0

seeds: [1, 2]

runs:
  - {name: exact, set: {experts.dispatch_quantization: none}}

  # Tokens are quantized, and the trunk's gradients are summed in fp32.
  - {name: int8-tokens}
  - {name: int4-tokens, set: {experts.dispatch_quantization: int4_int8}}

  # Tokens are in int8, and the trunk's gradients are compressed.
  - {name: bf16-gradients, set: {sync: {codec: bf16}}}
  - {name: int8-gradients, set: {sync: {codec: int8, requantize: true}}}
  - {name: int4-gradients, set: {sync: {codec: int4, requantize: true}}}
  - {name: sign-gradients, set: {sync: {codec: sign, error_feedback: 0.95}}}

  # Tokens are in int8, and the trunk takes local steps.
  - {name: diloco-30, set: {sync: {strategy: diloco, every: 30, codec: int8, outer: {auto_scale: true}}}}
