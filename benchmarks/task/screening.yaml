# Short runs on the validation split, which separate the causes of a higher loss and compare the remedies.
name: screening
recipe: task
seeds: [10] # not a seed of the runs that confirm the choice
test_files: validation.jsonl

set:
  train.steps: 30
  train.eval_every: 0
  train.checkpoint_every: 0
  data.eval_sequences: 2

runs:
  - name: exact
  - name: one-cluster
    set: {topology: {clusters: [{name: alpha, processes: 1}]}, train.global_batch_size: 4}

  # Pinned experts with frozen replicas. Each run adds one cause to the previous one.
  - name: owner-only
    set: {experts: {exchange: replicas, replica_refresh_every: 1}}
  - name: stale-replicas
    set: {experts: {exchange: replicas, replica_refresh_every: 10}}
  - name: local-steps
    set: {experts.exchange: replicas, sync: {strategy: local_sgd, every: 10}}
  - name: outer-momentum
    set: {experts.exchange: replicas, sync: {strategy: diloco, every: 10}}
  - name: int4
    set: {experts.exchange: replicas, sync: {strategy: diloco, every: 10, codec: int4}}

  # Every cluster trains all adapters.
  - name: sign-6
    set:
      placement.policy: replicated
      experts.exchange: local
      sync: {strategy: local_sgd, every: 6, codec: sign, error_feedback: 1.0}
  - name: sign-10
    set:
      placement.policy: replicated
      experts.exchange: local
      sync: {strategy: local_sgd, every: 10, codec: sign, error_feedback: 1.0}

  # Each site has its own intents.
  - name: sign-10-by-intent
    set:
      data.domains: {alpha: {source: files, files: alpha.jsonl}, beta: {source: files, files: beta.jsonl}}
      data.mixture: {alpha: {alpha: 1}, beta: {beta: 1}}
      placement.policy: replicated
      experts.exchange: local
      sync: {strategy: local_sgd, every: 10, codec: sign, error_feedback: 1.0}
  - name: local-steps-by-intent
    set:
      data.domains: {alpha: {source: files, files: alpha.jsonl}, beta: {source: files, files: beta.jsonl}}
      data.mixture: {alpha: {alpha: 1}, beta: {beta: 1}}
      experts.exchange: replicas
      sync: {strategy: local_sgd, every: 10}

  # Without quantization, a pipeline computes the same gradients as `exact`.
  - name: pipeline-int8
    set:
      cross_cluster_pipeline:
        layers: {alpha: 12, beta: 12}
        warmup_micro_batches: 0 # with both given, the layers are not profiled
        activation_quantization: int8
