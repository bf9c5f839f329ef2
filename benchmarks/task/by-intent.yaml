# The two-cluster runs of the sweep `task`, on sites that have no intent in common.
name: by-intent
recipe: task
test_files: test.jsonl

set:
  data.domains: {alpha: {source: files, files: alpha.jsonl}, beta: {source: files, files: beta.jsonl}}
  data.mixture: {alpha: {alpha: 1}, beta: {beta: 1}}
  data.eval_sequences: 2

runs:
  - name: exact
  - name: slow-link
    set:
      placement.policy: replicated
      experts.exchange: local
      sync: {strategy: local_sgd, every: 10, codec: sign, error_feedback: 1.0}
