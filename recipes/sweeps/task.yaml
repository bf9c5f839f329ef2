# What does a slow link cost on your task, and is the second site worth having?
# Reads train.jsonl and test.jsonl in the current directory, and scores each exported model on the test examples.
name: task
recipe: ../task.yaml
seeds: [0, 1, 2]
test_files: test.jsonl

runs:
  # Tokens travel to their experts, and gradients are summed in every step.
  - name: exact

  # Every cluster trains all adapters. Their gradients are summed in four bits per value.
  - name: int4-gradients
    set:
      placement.policy: replicated
      experts.exchange: local
      sync: {codec: int4, error_feedback: 1.0, requantize: true}

  # Their updates are averaged in four bits per value, while the next step runs.
  - name: overlapped
    set:
      placement.policy: replicated
      experts.exchange: local
      sync: {strategy: overlapped_local_sgd, codec: int4, error_feedback: 1.0}

  # Their updates are averaged every 10 steps, with one bit per value.
  - name: slow-link
    set:
      placement.policy: replicated
      experts.exchange: local
      sync: {strategy: local_sgd, every: 10, codec: sign, error_feedback: 1.0}

  # The same number of steps without the second site, and therefore with half the batch.
  - name: one-cluster
    set:
      topology: {clusters: [{name: alpha, processes: 1}]}
      train.global_batch_size: 4
