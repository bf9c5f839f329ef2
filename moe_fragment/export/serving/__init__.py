"""Prepares an export for the inference servers vLLM, SGLang and llama.cpp."""
