# A small mixture-of-experts model, trained by two clusters on this machine.
#
#   moe-fragment launch recipe.yaml                  # run it; after an interruption the same command goes on
#   moe-fragment launch recipe.yaml train.steps=20   # any field can be changed by its dotted name
#   moe-fragment plan recipe.yaml                    # what the fleet can do, before it does
#
# A field behind a "#" is not set: it shows an example, and its default stands in the remark.
name: first # of the run
# out: /data/runs # where run directories go: out/name/CLUSTER; default runs, in the current directory

topology: topology.yaml # the clusters and the links between them; files are looked up beside this one

# What DeepSpeed does inside each cluster. Optimizer, batch and clipping belong to the fleet: see train.
deepspeed:
  config: deepspeed.json # ZeRO-1 in fp32; zero2-bf16, zero3-bf16, pipeline2-zero1-bf16 and others are shipped by name
  # clusters: {beta: zero3-fp32} # other configurations for single clusters

model:
  architecture: moe_fragment # or a model type of transformers: qwen3_moe, mixtral
  config: # fields of that type's configuration; the tokenizer says how large the vocabulary is
    hidden_size: 128
    intermediate_size: 256
    moe_intermediate_size: 128
    num_hidden_layers: 2
    num_attention_heads: 4
    num_key_value_heads: 2
    head_dim: 32
    num_experts: 8
    num_experts_per_tok: 2
    qk_norm: true
    router_aux_loss_coef: 0.01
  # pretrained: ./my-model # weights to start from (directory or hub name) instead of these two
  # lora: {r: 16, lora_alpha: 32, lora_dropout: 0, target_modules: [q_proj], target_parameters: []} # train adapters only; default off
  # freeze: [embed_tokens] # name patterns of pretrained parameters that are not trained; default none
  # seed: 1 # of the initial weights; default 0
  # activation_checkpointing: true # less memory: layers are computed again in backward; default false
  # attention: flash_attention_2 # default sdpa, which every device has
  # router_bias_update_rate: 0 # of stock families that balance by selection biases; default 0.001, 0 leaves them alone

data:
  # Two kinds of text that every machine has, under names of your choice. Others come from
  # {source: files, files: "texts/*.jsonl", text_column: text} or
  # {source: hub, path: wikitext, name: wikitext-2-raw-v1, split: train}.
  domains:
    prose: {source: builtin, weight: 1}
    code: {source: builtin, weight: 1}
  mixture: # clusters that read other parts of them
    alpha: {prose: 0.8, code: 0.2}
    beta: {prose: 0.2, code: 0.8}
  sequence_length: 128 # tokens
  # tokenizer: ./my-model # directory or hub name; default model.pretrained, otherwise one token per byte
  # chat_template: chat.jinja # a Jinja file or a tokenizer; default the tokenizer's own template
  # packing: true # several examples per sequence, without attention between them; default false
  # data_dir: /data # where relative data paths are also looked up; default the directory of this file
  # eval_fraction: 0.01 # of each domain, never trained on; default 0.05
  # eval_sequences: 256 # of each domain at most, in an evaluation; default 64
  # seed: 1 # of the order of the text; default 0
  # cache_dir: /data/cache # where tokenised text is kept; default the user's cache directory

placement: # or the file that `moe-fragment place` has written
  policy: even # each expert on one cluster, as many on each; or capacity, replicated (all on all), manual
  # capacities: {alpha: 3, beta: 1} # of policy capacity; default by ranks
  # table: {alpha: 0-5, beta: [6, 7]} # of policy manual
  # adopted: [beta] # clusters that are gone for long; the others hold their experts too

experts:
  exchange: tokens # tokens travel to their experts; weights: experts travel to them; local: both stay at home
  # exchange_every: 10 # steps from one in which they travel to the next, between which they stay; default 1
  # link_bytes: 500 MB # that tokens may take of each link in a step; the trips that add least are left out; default no limit
  # link_share: 0.5 # the same, of what the link carries in a step
  # home_bias: 1 # added to the logits of experts in a token's own cluster, so that fewer travel; default 0
  # rows: half # of the bytes that tokens take between clusters in bf16; or safe: 3/4, deep: 2/5; default exact: unrounded
  # interleave: 4 # parts of a micro-batch that take turns: while the tokens of one travel, another computes; default 1
  # ahead: true # the next micro-batch goes forward while the gradients of this one travel; default false
  # defer: 4 # layers whose experts compute their weights' gradients later, where a rank would wait; default 0
  # local_parallel: true # spread a cluster's experts over its ranks; default false: every rank has all of them

sync: # how the clusters' copies of everything but the experts stay together
  strategy: allreduce # exactly, in every step; or local_sgd, diloco, streaming_diloco, ...: docs/trunk-sync.md
  # preset: sparseloco # published settings under a name, instead of a strategy; or streaming_fp4
  # early: true # the upper layers' gradients leave while the last backward goes on; default false
  # The rest is for strategies that sync rarely or send less; a field that would be ignored is refused.
  # every: 50 # steps between two syncs; default by strategy
  # codec: int8 # what is sent; or bf16, fp4, [{topk: {k: 64}}, sigma], ...; default fp32
  # error_feedback: 0.95 # decay of what the codec lost, which is sent later; required with 2 bits or less
  # outer: {learning_rate: 0.7, momentum: 0.9, nesterov: true, fit: true} # of the DiLoCos; fit: less momentum for few merges
  # weights: equal # of clusters in a merge; default tokens: by how many each trained on
  # divide_by: contributors # the mean of sparse contributions is over those that sent a value; default clusters
  # fragments: 4 # synced one after another; default one per layer, 8 at most
  # overlap: 2 # steps that a transfer may take, hidden behind training
  # mix: 0.5 # weight of a cluster's own copy in a merge
  # guard: {warn: 0.1, refuse: 0.45, experts: 4} # how far copies may drift apart; default on for teleport only
  # check_every: 1 # merges between two comparisons of checksums; default 10
  # rounds: one # of butterfly: with one other cluster per sync; default all
  # quorum: 2 # of decoupled: clusters that a merge waits for; default 1
  # grace: 0.2 # of decoupled: part of the time left that the others get; default 0.5
  # by_pace: true # of decoupled: slower clusters push after fewer steps, so that all push equally often; default false
  # merge: average # of decoupled; default rda, which keeps the length of what points apart
  # staleness: 8 # of parameter_server: pushes that a cluster may be ahead of the slowest; default 4

# chain: # instead of the three sections above: each cluster holds some layers and nothing else; docs/chain.md
  # layers: {alpha: 1, beta: 1} # of each cluster; default measured: by its speed and memory
  # rows: half # bits of the hidden vectors that cross, as in experts; default exact
  # cover: 2 # micro-batches that go forward early for each link; default as many as it needs

fabric: # how clusters talk
  emulate: true # hold messages back as long as the links would take; only for clusters on one machine
  # through: s3://bucket/prefix # or a shared directory, where clusters that train apart meet; default: they connect
  # seed: 1 # of the emulated jitter; default 0
  # join_timeout: 1 h # for all clusters to appear; default 10 min
  # load_timeout: 4 h # for a cluster to download and load the model or a checkpoint; default 2 h
  # quorum_timeout: 5 min # for the others at the beginning of a step; default 2 min
  # exchange_timeout: 30 s # of silence during a transfer; default 60 s
  # heartbeat_timeout: 10 s # of silence, after which a cluster is gone; default 5 s
  # streams: 4 # TCP connections of each rail to each other cluster; default: what rate and round trip need
  # nccl: true # carries large messages between clusters that both have it; default false: TCP
  # eager_size: 16 MiB # has no effect any more
  # min_clusters: 2 # that must be left for the run to go on when others are lost; default 1
  # min_clusters_to_start: 2 # that begin when the others have not come within join_timeout; default all
  # stale_experts: 100 # steps that the own experts of a cluster that comes back may be old; default any, but not at a start
  # adopt_after: 30 min # that a cluster is lost, the others take over its experts; default never
  # copy_share: 0.05 # of a link, for copies of experts that only one cluster has; default 0.1, on one machine 0
  # max_retries: 5 # of a step that failed; default 3

train:
  steps: 100
  # epochs: 3 # passes over the data, instead of steps
  batch: 16 # sequences per step of the whole fleet
  # optimizer: muon # for matrices inside the layers; default adamw, for all
  learning_rate: 6e-3 # the highest; default 3e-4, for larger models
  min_learning_rate: 3e-4 # the last; default 0
  warmup_steps: 10 # default 0
  eval_every: 50 # steps; always at the end too; default 0: only then
  checkpoint_every: 50 # steps; default: by elapsed time
  # checkpoint_interval: 30 min # training time between checkpoints; default: grows from 15 s to 10 min
  # keep_checkpoints: 5 # default 2
  # shares: auto # by how fast clusters compute, or {alpha: 3, beta: 1}; default by ranks
  # keep_batch: true # the others read a lost cluster's share too; default false
  # accumulation: 4 # micro-batches per step; default 1
  # schedule: constant # or linear; default cosine
  # betas: [0.9, 0.99] # of AdamW; default [0.9, 0.95]
  # muon_momentum: 0.8 # of optimizer muon; default 0.95
  # eps: 1e-6 # of AdamW; default 1e-8
  # weight_decay: 0.01 # of matrices; default 0.1
  # clip_norm: 0 # largest norm of the gradient, 0 for any; default 1
  # max_skipped_steps: 3 # in a row, for numbers that are not finite, before the run stops; default 10
  # seed: 1 # of dropout; default 0
  # only_measure: true # the fleet instead of training; see `moe-fragment profile`; default false
  # replay: {of: other, step: 9, elsewhere: true, stop_before: false} # see `moe-fragment diagnose --replay`; default none
  # tensorboard: true # write TensorBoard events too; default false
  # trackers: {wandb: my-project, prometheus: 9464} # a project of Weights & Biases, a port for Prometheus; default neither
