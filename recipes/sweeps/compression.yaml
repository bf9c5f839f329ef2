# Loss and traffic of the trunk sync strategies and codecs.
#
# Two emulated clusters of one process each; a model of 2 layers and 8 experts, small enough for a run to take about half
# a minute on two cores. Unless a run says otherwise every cluster holds all experts and routes locally, so that a
# step sends nothing but what the strategy sends.
name: compression
recipe: ../demo.yaml

set:
  model.config: {hidden_size: 64, intermediate_size: 128, moe_intermediate_size: 64, num_hidden_layers: 2,
    num_attention_heads: 4, num_key_value_heads: 2, head_dim: 16, num_experts: 8, num_experts_per_tok: 2,
    qk_norm: true, router_aux_loss_coef: 0.01}
  data.sequence_length: 128
  placement.policy: replicated
  experts.exchange: local
  train.steps: 300
  train.global_batch_size: 16
  train.learning_rate: 6.0e-3
  train.warmup_steps: 20
  train.eval_every: 30
  train.checkpoint_every: 150

runs:
  # Strategies without a codec, by H.
  - {name: allreduce, seeds: [0, 1, 2]}
  - {name: butterfly, set: {sync: {strategy: butterfly}}}
  - {name: local_sgd-4, set: {sync: {strategy: local_sgd, every: 4}}}
  - {name: local_sgd-16, seeds: [0, 1, 2], set: {sync: {strategy: local_sgd, every: 16}}}
  - {name: local_sgd-64, set: {sync: {strategy: local_sgd, every: 64}}}
  - {name: local_sgd-150, set: {sync: {strategy: local_sgd, every: 150}}}
  - {name: local_sgd-300, set: {sync: {strategy: local_sgd, every: 300}}}
  - {name: diloco-4, set: {sync: {strategy: diloco, every: 4}}}
  - {name: diloco-16, seeds: [0, 1, 2], set: {sync: {strategy: diloco, every: 16}}}
  - {name: diloco-64, set: {sync: {strategy: diloco, every: 64}}}
  - {name: diloco-150, set: {sync: {strategy: diloco, every: 150}}}
  - {name: streaming-16, seeds: [0, 1, 2], set: {sync: {strategy: streaming_diloco, every: 16}}}
  - {name: streaming-64, set: {sync: {strategy: streaming_diloco, every: 64}}}

  # Outer learning rate (0.7 above).
  - {name: diloco-4-lr0.2, set: {sync: {strategy: diloco, every: 4, outer: {learning_rate: 0.2}}}}
  - {name: diloco-16-lr0.2, set: {sync: {strategy: diloco, every: 16, outer: {learning_rate: 0.2}}}}
  - {name: diloco-16-lr0.4, set: {sync: {strategy: diloco, every: 16, outer: {learning_rate: 0.4}}}}
  - {name: diloco-16-lr1.0, set: {sync: {strategy: diloco, every: 16, outer: {learning_rate: 1.0}}}}

  # Outer momentum (0.9 above); with none and a learning rate of 1 DiLoCo is local SGD.
  - {name: diloco-16-m0.5, set: {sync: {strategy: diloco, every: 16, outer: {momentum: 0.5}}}}
  - {name: diloco-16-m0, set: {sync: {strategy: diloco, every: 16, outer: {learning_rate: 1.0, momentum: 0}}}}

  # Inner learning rate (6e-3 above).
  - {name: lr0.002-local_sgd-16, set: {train.learning_rate: 2.0e-3, sync: {strategy: local_sgd, every: 16}}}
  - {name: lr0.002-local_sgd-64, set: {train.learning_rate: 2.0e-3, sync: {strategy: local_sgd, every: 64}}}
  - {name: lr0.02-local_sgd-16, set: {train.learning_rate: 2.0e-2, sync: {strategy: local_sgd, every: 16}}}
  - {name: lr0.02-local_sgd-64, set: {train.learning_rate: 2.0e-2, sync: {strategy: local_sgd, every: 64}}}
  - name: lr0.002-local-int4
    set: {train.learning_rate: 2.0e-3, sync: {strategy: local_sgd, every: 16, codec: int4}}
  - name: lr0.02-local-int4
    set: {train.learning_rate: 2.0e-2, sync: {strategy: local_sgd, every: 16, codec: int4}}

  # Codecs on the update of 16 local steps. -ef has error feedback; -ef0 sets its decay to 0, which disables it.
  - {name: local-int8, set: {sync: {strategy: local_sgd, every: 16, codec: int8}}}
  - {name: local-int4, seeds: [0, 1, 2], set: {sync: {strategy: local_sgd, every: 16, codec: int4}}}
  - {name: local-fp4, set: {sync: {strategy: local_sgd, every: 16, codec: fp4}}}
  - {name: local-int2-ef, set: {sync: {strategy: local_sgd, every: 16, codec: int2, error_feedback: 0.95}}}
  - {name: local-int2-ef0, set: {sync: {strategy: local_sgd, every: 16, codec: int2, error_feedback: 0}}}
  - {name: local-sigma2-ef, set: {sync: {strategy: local_sgd, every: 16, codec: sigma, error_feedback: 0.95}}}
  - {name: local-sign-ef, set: {sync: {strategy: local_sgd, every: 16, codec: sign, error_feedback: 0.95}}}
  - {name: local-sign-ef0, set: {sync: {strategy: local_sgd, every: 16, codec: sign, error_feedback: 0}}}
  - {name: local-top25, set: {sync: {strategy: local_sgd, every: 16, codec: {topk: {k: 1024}}}}}
  - {name: local-top25-ef, set: {sync: {strategy: local_sgd, every: 16, codec: {topk: {k: 1024}}, error_feedback: 0.95}}}
  - {name: local-top6, set: {sync: {strategy: local_sgd, every: 16, codec: {topk: {k: 256}}}}}
  - {name: local-top6-ef, set: {sync: {strategy: local_sgd, every: 16, codec: {topk: {k: 256}}, error_feedback: 0.95}}}
  - {name: local-top1.6, set: {sync: {strategy: local_sgd, every: 16, codec: {topk: {k: 64}}}}}
  - {name: local-top1.6-ef, set: {sync: {strategy: local_sgd, every: 16, codec: {topk: {k: 64}}, error_feedback: 0.95}}}

  # The same on DiLoCo's pseudo-gradients.
  - {name: int8, seeds: [0, 1, 2], set: {sync: {strategy: diloco, every: 16, codec: int8}}}
  - {name: int4, seeds: [0, 1, 2], set: {sync: {strategy: diloco, every: 16, codec: int4}}}
  - {name: int4-ef, set: {sync: {strategy: diloco, every: 16, codec: int4, error_feedback: 0.95}}}
  - {name: fp4, seeds: [0, 1, 2], set: {sync: {strategy: diloco, every: 16, codec: fp4}}}
  - {name: int2-ef, set: {sync: {strategy: diloco, every: 16, codec: int2, error_feedback: 0.95}}}
  - {name: int2-ef0, set: {sync: {strategy: diloco, every: 16, codec: int2, error_feedback: 0}}}
  - {name: sigma2-ef, set: {sync: {strategy: diloco, every: 16, codec: sigma, error_feedback: 0.95}}}
  - {name: sign-ef, set: {sync: {strategy: diloco, every: 16, codec: sign, error_feedback: 0.95}}}
  - {name: sign-ef0, set: {sync: {strategy: diloco, every: 16, codec: sign, error_feedback: 0}}}

  # Codecs on the gradient of every step.
  - {name: allreduce-int8, set: {sync: {codec: int8}}}
  - {name: allreduce-int4, set: {sync: {codec: int4}}}
  - {name: allreduce-sign-ef, set: {sync: {codec: sign, error_feedback: 0.95}}}

  # Presets as published, and with a shorter round.
  - {name: sparseloco, set: {sync: {preset: sparseloco}}}
  - {name: sparseloco-15, set: {sync: {preset: sparseloco, every: 15}}}
  - {name: streaming_fp4, set: {sync: {preset: streaming_fp4}}}
  - {name: streaming_fp4-16, set: {sync: {preset: streaming_fp4, every: 16}}}

  # Local SGD with a divergence guard (by default it halves the sync interval above a distance of 0.1 and skips the
  # outer step above 0.45; experts may diverge four times as far). local_sgd is the same without the guard.
  - {name: teleport-16, set: {sync: {strategy: guarded_local_sgd, every: 16}}}
  - {name: teleport-64, set: {sync: {strategy: guarded_local_sgd, every: 64}}}
  - {name: teleport-150, set: {sync: {strategy: guarded_local_sgd, every: 150}}}
  - {name: teleport-300, set: {sync: {strategy: guarded_local_sgd, every: 300}}}

  # The same with each expert on one cluster, so that the trunk alone is merged.
  - {name: pinned-local_sgd-16, set: {placement.policy: even, sync: {strategy: local_sgd, every: 16}}}
  - {name: pinned-local_sgd-64, set: {placement.policy: even, sync: {strategy: local_sgd, every: 64}}}
  - {name: pinned-local_sgd-150, set: {placement.policy: even, sync: {strategy: local_sgd, every: 150}}}
  - {name: pinned-local_sgd-300, set: {placement.policy: even, sync: {strategy: local_sgd, every: 300}}}
  - {name: pinned-teleport-16, set: {placement.policy: even, sync: {strategy: guarded_local_sgd, every: 16}}}
  - {name: pinned-teleport-64, set: {placement.policy: even, sync: {strategy: guarded_local_sgd, every: 64}}}
  - {name: pinned-teleport-150, set: {placement.policy: even, sync: {strategy: guarded_local_sgd, every: 150}}}
  - {name: pinned-teleport-300, set: {placement.policy: even, sync: {strategy: guarded_local_sgd, every: 300}}}

  # Pinned experts with and without token dispatch (pinned-local_sgd-16 above routes locally).
  - {name: pinned-allreduce, set: {placement.policy: even}}
  - {name: tokens-allreduce, set: {placement.policy: even, experts.exchange: tokens}}
  - name: tokens-local_sgd-16
    set: {placement.policy: even, experts.exchange: tokens, sync: {strategy: local_sgd, every: 16}}
