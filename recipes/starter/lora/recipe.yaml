# LoRA fine-tuning across the clusters of topology.yaml.
#
#   moe-fragment launch recipe.yaml --dry-run   # check the data, the loss mask and the memory
#   moe-fragment launch recipe.yaml             # train; the same command resumes after an interruption
name: $name
out: runs # results go to out/name, relative to the current directory

topology: topology.yaml # two CPU clusters on this machine; put your GPUs and hosts there
deepspeed: deepspeed.json # ZeRO-1, in bf16 if all clusters support it

model:
  pretrained: $model
  lora: # adapts attention and experts; for full fine-tuning, remove it and lower the learning rate
    r: 16
    lora_alpha: 32
    # target_modules: [q_proj, v_proj] # adapt only these layers
  activation_checkpointing: true # less memory, one more forward pass

data:
  domains:
    train: # messages, ShareGPT, Alpaca, prompt/completion or text; the format is detected
      source: files
      files: $data
      # eval_files: eval.jsonl # default: the last 5% of the data is held out
  sequence_length: 1024 # tokens; longer examples are truncated
  packing: false # true fills each sequence with several examples

placement:
  policy: even # each expert is on one cluster; replicated needs more memory but sends no tokens

experts:
  exchange: tokens # exact; on slow links use replicas, which computes remote experts from frozen copies
  # dispatch_quantization: int8 # less token traffic; int4_int8 and traffic budgets harm a pretrained model
  # on_cluster_loss: wait # pause while a cluster is lost; by default, frozen copies stand in for its experts

sync:
  strategy: allreduce # syncs in every step; diloco suits slow links

train:
  epochs: 3 # or steps
  global_batch_size: 8 # sequences per step over all clusters; use at least one per rank and micro-batch
  gradient_accumulation_steps: 2 # micro-batches per step; more of them need less memory
  learning_rate: 2e-4
  min_learning_rate: 2e-5 # at the end of the cosine schedule
  warmup_steps: 5
  weight_decay: 0
  eval_every: 50 # steps; also at the end
  # checkpoint_every: 100 # steps; default: by elapsed time
