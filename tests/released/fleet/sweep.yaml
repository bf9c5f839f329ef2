# One run with token dispatch and one with DiLoCo.
name: released
recipe: recipe.yaml
runs:
  - name: together
  - name: apart
    set:
      model:
        architecture: qwen3_moe
        config: {hidden_size: 8, moe_intermediate_size: 8, num_hidden_layers: 2, num_attention_heads: 2, num_key_value_heads: 1,
          head_dim: 4, num_experts: 4, num_experts_per_tok: 2, tie_word_embeddings: true}
      placement.policy: replicated
      experts.exchange: local
      sync: {strategy: streaming_diloco, every: 4, fragments: 2, overlap: 1, codec: int4, error_feedback: 0.95}
