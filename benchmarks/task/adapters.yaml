# Compares adapters of different sizes on the validation split, with exact training in one process.
name: adapters
recipe: task
seeds: [10] # not a seed of the runs that confirm the choice
test_files: validation.jsonl
test_examples: 500

set:
  topology: {clusters: [{name: alpha, processes: 1}]}
  train.steps: 60
  train.eval_every: 0
  data.eval_sequences: 2

runs:
  - name: rank-16
    set: {model.lora.r: 16}
  - name: rank-2
    set: {model.lora.r: 2}
  - name: rank-4
    set: {model.lora.r: 4}
  - name: experts-rank-1
    set:
      model.lora:
        r: 16
        target_parameters: [experts.gate_up_proj, experts.down_proj]
        rank_pattern: {experts.gate_up_proj: 1, experts.down_proj: 1}
