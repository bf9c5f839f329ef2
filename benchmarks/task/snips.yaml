# Exact training with pinned experts on two clusters, against the first cluster alone.
name: snips
recipe: task
seeds: [0, 1, 2]
test_files: test.jsonl

runs:
  - name: exact
  - name: one-cluster
    set:
      topology: {clusters: [{name: alpha, processes: 1}]}
      train.global_batch_size: 4
