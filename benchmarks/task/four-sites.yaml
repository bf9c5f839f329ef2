# Confirms the modes that `init` chooses with real fleets of four clusters, against the exact all-reduce.
name: four-sites
recipe: task
seeds: [0, 1]
test_files: test.jsonl
test_examples: 770

set:
  topology: four-local
  model.lora.r: 4
  model.expert_quantization: int8 # four copies in fp32 would take 21 GB
  placement.policy: replicated
  experts.exchange: local
  train.steps: 60
  train.eval_every: 10
  data.eval_sequences: 16

runs:
  - name: exact
  - name: int8-gradients
    set:
      sync: {codec: int8, error_feedback: 1.0, requantize: true}
  - name: int4-gradients
    set:
      sync: {codec: int4, error_feedback: 1.0, requantize: true}
  - name: overlapped
    set:
      sync: {strategy: overlapped_local_sgd, codec: int4, error_feedback: 1.0}
      train.learning_rate: 7e-4 # `init` raises it by this factor on four clusters
  - name: one-cluster # the same number of steps with a quarter of the batch
    set:
      topology: {clusters: [{name: alpha, processes: 1}]}
      train.global_batch_size: 2
  - name: rank-16
    set: {model.lora.r: 16}
