# Trains a small mixture-of-experts model from scratch on two emulated clusters on this machine.
#
#   moe-fragment launch recipe.yaml                  # train; the same command resumes after an interruption
#   moe-fragment launch recipe.yaml train.steps=20   # override any field by its dotted name
#   moe-fragment plan recipe.yaml                    # compare placements and sync strategies for this fleet
name: first # results go to out/name
out: runs # relative to the current directory

topology: topology.yaml # the clusters and the links between them
deepspeed: deepspeed.json # ZeRO-1 in fp32; or a shipped name such as zero2-bf16 or zero3-bf16

model:
  architecture: moe_fragment # or a transformers model type such as qwen3_moe or mixtral
  config: # the tokenizer sets the vocabulary size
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

data:
  domains: # your own: {source: corpus, files: texts/}, or a bucket prefix or hf://datasets/OWNER/NAME
    prose: {source: builtin, weight: 1}
    code: {source: builtin, weight: 1}
  mixture: # sampling weights per cluster; remove it to use the weights above everywhere
    alpha: {prose: 0.8, code: 0.2}
    beta: {prose: 0.2, code: 0.8}
  sequence_length: 128 # tokens
  # tokenizer: ./my-model # a directory or hub name; the default is one token per byte

placement:
  policy: even # each expert is on one cluster; replicated puts all experts on every cluster

experts:
  exchange: tokens # dispatch tokens to remote experts; replicas uses frozen copies and suits slow links
  # dispatch_quantization: int8 # half the token traffic of bf16

sync:
  strategy: allreduce # reduce gradients in every step; local_sgd suits slow links

fabric:
  emulate: true # delay messages as the topology's links would; remove it for real clusters

train:
  steps: 100
  global_batch_size: 16 # sequences per step over all clusters
  gradient_accumulation_steps: 1 # more micro-batches need less memory
  # overlap: auto # hide slow links behind computation; needs more memory
  learning_rate: 6e-3 # peak of the cosine schedule; larger models need a lower one
  min_learning_rate: 3e-4
  warmup_steps: 10
  eval_every: 50 # steps
  checkpoint_every: 50 # steps; remove it to save by elapsed time
