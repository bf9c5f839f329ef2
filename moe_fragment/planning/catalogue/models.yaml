# Model catalogue. `shape` has the fields of `ModelShape`, taken from the publisher's configuration. `published`
# gives parameter counts in billions, with `active` in the publisher's convention. `as_of` dates the figures.
models:
  Mixtral-8x7B:
    shape:
      hidden_size: 4096
      num_layers: 32
      num_heads: 32
      num_kv_heads: 8
      moe_intermediate_size: 14336
      num_experts: 8
      top_k: 2
      vocab_size: 32000
    published:
      total: 46.7
      active: 12.9
    source: >-
      Mixtral paper arXiv:2401.04088 / mistral.ai blog (46.7B total, 12.9B active); shape
      yanring/Megatron-MoE-ModelZoo model_configs/benchmarking/Mixtral-8x7B.yaml (vocab 32000 from HF
      config)
    as_of: "2026-11"
  Mixtral-8x22B-v0.1:
    shape:
      hidden_size: 6144
      num_layers: 56
      num_heads: 48
      num_kv_heads: 8
      moe_intermediate_size: 16384
      num_experts: 8
      top_k: 2
      vocab_size: 32000
    published:
      total: 141.0
      active: 39.0
    source: >-
      mistral.ai/news/mixtral-8x22b (141B / 39B); shape yanring/Megatron-MoE-ModelZoo
      model_configs/benchmarking/Mixtral-8x22B.yaml (vocab 32000; v0.3 has 32768 per mistral-inference
      README)
    as_of: "2026-11"
  DeepSeekMoE-16B:
    shape:
      hidden_size: 2048
      num_layers: 28
      num_heads: 16
      num_kv_heads: 16
      intermediate_size: 10944
      moe_intermediate_size: 1408
      shared_intermediate_size: 2816
      num_experts: 64
      top_k: 6
      vocab_size: 102400
      first_k_dense: 1
    published:
      total: 16.4
      active: 2.8
    source: >-
      deepseek-ai/DeepSeek-MoE README (16.4B); shape HF deepseek-ai/deepseek-moe-16b-base config.json
    as_of: "2026-11"
  DeepSeek-V2-Lite:
    shape:
      attention: mla
      hidden_size: 2048
      num_layers: 27
      num_heads: 16
      num_kv_heads: 16
      q_lora_rank: 0
      kv_lora_rank: 512
      qk_nope: 128
      qk_rope: 64
      v_head_dim: 128
      intermediate_size: 10944
      moe_intermediate_size: 1408
      shared_intermediate_size: 2816
      num_experts: 64
      top_k: 6
      vocab_size: 102400
      first_k_dense: 1
    published:
      total: 15.7
      active: 2.4
    source: >-
      deepseek-ai/DeepSeek-V2 README (16B/2.4B); shape deepseek-ai/DeepSeek-V3
      inference/configs/config_16B.json; ModelZoo DeepSeek-V2-Lite.yaml
    as_of: "2026-11"
  DeepSeek-V3:
    shape:
      attention: mla
      hidden_size: 7168
      num_layers: 61
      num_heads: 128
      num_kv_heads: 128
      q_lora_rank: 1536
      kv_lora_rank: 512
      qk_nope: 128
      qk_rope: 64
      v_head_dim: 128
      intermediate_size: 18432
      moe_intermediate_size: 2048
      shared_intermediate_size: 2048
      num_experts: 256
      top_k: 8
      vocab_size: 129280
      first_k_dense: 3
      router_bias: true
    published:
      total: 671.0
      active: 37.0
    source: >-
      deepseek-ai/DeepSeek-V3 README (671B/37B; shape deepseek-ai/DeepSeek-V3
      inference/configs/config_671B.json
    as_of: "2026-11"
  Kimi-K2:
    shape:
      attention: mla
      hidden_size: 7168
      num_layers: 61
      num_heads: 64
      num_kv_heads: 64
      q_lora_rank: 1536
      kv_lora_rank: 512
      qk_nope: 128
      qk_rope: 64
      v_head_dim: 128
      intermediate_size: 18432
      moe_intermediate_size: 2048
      shared_intermediate_size: 2048
      num_experts: 384
      top_k: 8
      vocab_size: 163840
      first_k_dense: 1
      router_bias: true
    published:
      total: 1026.0
      active: 32.6
    source: >-
      MoonshotAI/Kimi-K2 README says 1T/32B; shape MoonshotAI/Kimi-K2 README table + ModelZoo
      Kimi-K2.yaml (vocab 163840)
    as_of: "2026-11"
  Qwen2-57B-A14B:
    shape:
      hidden_size: 3584
      num_layers: 28
      num_heads: 28
      num_kv_heads: 4
      moe_intermediate_size: 2560
      shared_intermediate_size: 20480
      shared_gate: true
      num_experts: 64
      top_k: 8
      vocab_size: 151936
      attn_bias: qkv
    published:
      total: 57.4
      active: 14.2
    source: >-
      Qwen2 report arXiv:2407.10671 (57B/14B); shape yanring/Megatron-MoE-ModelZoo Qwen2-57B-A14B.yaml
    as_of: "2026-11"
  Qwen3-30B-A3B:
    shape:
      hidden_size: 2048
      num_layers: 48
      num_heads: 32
      num_kv_heads: 4
      head_dim: 128
      moe_intermediate_size: 768
      num_experts: 128
      top_k: 8
      vocab_size: 151936
      qk_norm: per_head
    published:
      total: 30.5
      active: 3.3
    source: >-
      HF model card (30.5B / 3.3B; shape yanring/Megatron-MoE-ModelZoo Qwen3-30B-A3B.yaml
    as_of: "2026-11"
  gpt-oss-20b:
    shape:
      hidden_size: 2880
      num_layers: 24
      num_heads: 64
      num_kv_heads: 8
      head_dim: 64
      moe_intermediate_size: 2880
      num_experts: 32
      top_k: 4
      vocab_size: 201088
      attn_bias: qkvo
      sinks: true
      expert_bias: true
      router_bias: true
    published:
      total: 20.9
      active: 3.6
    source: >-
      openai/gpt-oss README (21B/3.6B); shape openai/gpt-oss gpt_oss/torch/model.py (24 layers, 32
      experts for 20b)
    as_of: "2026-11"
  gpt-oss-120b:
    shape:
      hidden_size: 2880
      num_layers: 36
      num_heads: 64
      num_kv_heads: 8
      head_dim: 64
      moe_intermediate_size: 2880
      num_experts: 128
      top_k: 4
      vocab_size: 201088
      attn_bias: qkvo
      sinks: true
      expert_bias: true
      router_bias: true
    published:
      total: 116.8
      active: 5.1
    source: >-
      openai/gpt-oss README (117B/5.1B); shape openai/gpt-oss gpt_oss/torch/model.py
    as_of: "2026-11"
  Grok-1:
    shape:
      hidden_size: 6144
      num_layers: 64
      num_heads: 48
      num_kv_heads: 8
      head_dim: 128
      moe_intermediate_size: 32768
      num_experts: 8
      top_k: 2
      vocab_size: 131072
      tie_word_embeddings: true
      norms_per_layer: 4
    published:
      total: 314.0
      active: 86.0
    source: >-
      xai-org/grok-1 README 314B; shape xai-org/grok-1 run.py (widening_factor 8 -> ffn 32768)
    as_of: "2026-11"
  Phi-3.5-MoE:
    shape:
      hidden_size: 4096
      num_layers: 32
      num_heads: 32
      num_kv_heads: 8
      moe_intermediate_size: 6400
      num_experts: 16
      top_k: 2
      vocab_size: 32064
      attn_bias: qkvo
      ln_bias: true
      lm_head_bias: true
    published:
      total: 41.9
      active: 6.6
    source: >-
      HF card 41.9B / 6.6B; shape transformers configuration
    as_of: "2026-11"
  Granite-3.0-1B-A400M:
    shape:
      hidden_size: 1024
      num_layers: 24
      num_heads: 16
      num_kv_heads: 8
      moe_intermediate_size: 512
      num_experts: 32
      top_k: 8
      vocab_size: 49155
      tie_word_embeddings: true
    published:
      total: 1.3
      active: 0.4
    source: >-
      ibm-granite/granite-3.0-language-models README (1B / 400M); shape transformers configuration
    as_of: "2026-11"
  Granite-3.0-3B-A800M:
    shape:
      hidden_size: 1536
      num_layers: 32
      num_heads: 24
      num_kv_heads: 8
      moe_intermediate_size: 512
      num_experts: 40
      top_k: 8
      vocab_size: 49155
      tie_word_embeddings: true
    published:
      total: 3.3
      active: 0.8
    source: >-
      ibm-granite/granite-3.0-language-models README (3B / 800M); shape transformers configuration
    as_of: "2026-11"
  Qwen3-235B-A22B:
    shape:
      hidden_size: 4096
      num_layers: 94
      num_heads: 64
      num_kv_heads: 4
      head_dim: 128
      moe_intermediate_size: 1536
      num_experts: 128
      top_k: 8
      vocab_size: 151936
      qk_norm: per_head
    published:
      total: 235
      active: 22
    source: Qwen3 report arXiv:2505.09388 (235B / 22B); shape yanring/Megatron-MoE-ModelZoo
    as_of: "2026-11"
  # Dense models. Their names state the published parameter counts.
  Llama-3.1-8B:
    shape:
      hidden_size: 4096
      num_layers: 32
      num_heads: 32
      num_kv_heads: 8
      intermediate_size: 14336
      vocab_size: 128256
    source: meta-llama/llama-models@084b88e models/sku_list.py
    as_of: "2026-12"
  Llama-3.1-70B:
    shape:
      hidden_size: 8192
      num_layers: 80
      num_heads: 64
      num_kv_heads: 8
      intermediate_size: 28672
      vocab_size: 128256
    source: meta-llama/llama-models@084b88e models/sku_list.py
    as_of: "2026-12"
  Llama-3.1-405B:
    shape:
      hidden_size: 16384
      num_layers: 126
      num_heads: 128
      num_kv_heads: 8
      intermediate_size: 53248
      vocab_size: 128256
    source: meta-llama/llama-models@084b88e models/sku_list.py
    as_of: "2026-12"
  OLMo-2-7B:
    shape:
      hidden_size: 4096
      num_layers: 32
      num_heads: 32
      num_kv_heads: 32
      intermediate_size: 11008
      vocab_size: 100352
      qk_norm: full
    source: allenai/OLMo-core, TransformerConfig.olmo2_7B
    as_of: "2026-12"
  OLMo-2-13B:
    shape:
      hidden_size: 5120
      num_layers: 40
      num_heads: 40
      num_kv_heads: 40
      intermediate_size: 13824
      vocab_size: 100352
      qk_norm: full
    source: allenai/OLMo-core, TransformerConfig.olmo2_13B
    as_of: "2026-12"
  OLMo-2-32B:
    shape:
      hidden_size: 5120
      num_layers: 64
      num_heads: 40
      num_kv_heads: 8
      intermediate_size: 27648
      vocab_size: 100352
      qk_norm: full
    source: allenai/OLMo-core, TransformerConfig.olmo2_32B
    as_of: "2026-12"
  Qwen3-1.7B:
    shape:
      hidden_size: 2048
      num_layers: 28
      num_heads: 16
      num_kv_heads: 8
      intermediate_size: 6144
      vocab_size: 151936
      head_dim: 128
      qk_norm: per_head
      tie_word_embeddings: true
    source: NVIDIA NeMo, Qwen3Config1P7B
    as_of: "2026-12"
  Qwen3-4B:
    shape:
      hidden_size: 2560
      num_layers: 36
      num_heads: 32
      num_kv_heads: 8
      intermediate_size: 9728
      vocab_size: 151936
      head_dim: 128
      qk_norm: per_head
      tie_word_embeddings: true
    source: NVIDIA NeMo, Qwen3Config4B
    as_of: "2026-12"
  Qwen3-8B:
    shape:
      hidden_size: 4096
      num_layers: 36
      num_heads: 32
      num_kv_heads: 8
      intermediate_size: 12288
      vocab_size: 151936
      head_dim: 128
      qk_norm: per_head
    source: NVIDIA NeMo, Qwen3Config8B
    as_of: "2026-12"
  Qwen3-14B:
    shape:
      hidden_size: 5120
      num_layers: 40
      num_heads: 40
      num_kv_heads: 8
      intermediate_size: 17408
      vocab_size: 151936
      head_dim: 128
      qk_norm: per_head
    source: NVIDIA NeMo, Qwen3Config14B
    as_of: "2026-12"
  Qwen3-32B:
    shape:
      hidden_size: 5120
      num_layers: 64
      num_heads: 64
      num_kv_heads: 8
      intermediate_size: 25600
      vocab_size: 151936
      head_dim: 128
      qk_norm: per_head
    source: NVIDIA NeMo, Qwen3Config32B
    as_of: "2026-12"
