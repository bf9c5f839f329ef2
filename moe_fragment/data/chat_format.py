"""The reserved tokens and the chat template of the tokenizers that `init` trains.

An answer ends with the end-of-text token. Pre-training has taught the model that token, and every server stops at it.
"""

from __future__ import annotations

ROLE_TOKENS = ("<|system|>", "<|user|>", "<|assistant|>", "<|tool|>")
TOOL_TOKENS = ("<tool_call>", "</tool_call>")
CHAT_TEMPLATE = (
    "{% if tools %}{{ '<|system|>' + tools | tojson }}{% endif %}"
    "{% for message in messages %}"
    "{% set role = 'system' if message.role == 'developer' else message.role %}"
    "{% if role not in ('system', 'user', 'assistant', 'tool') %}"
    "{{ raise_exception('unknown role ' + role) }}"
    "{% endif %}"
    "{{ '<|' + role + '|>' + (message.content or '') }}"
    "{% for call in message.tool_calls or [] %}"
    "{{ '<tool_call>' + call.function | tojson + '</tool_call>' }}"
    "{% endfor %}"
    "{% if role == 'assistant' %}{{ eos_token }}{% endif %}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)
_TOKENS_PER_SPARE = 128
_MAX_SPARE_TOKENS = 64


def reserved_tokens(vocab_size: int) -> list[str]:
    """Return the special tokens for chats, followed by spare ones that a later chat template can rename."""
    spare = min(_MAX_SPARE_TOKENS, vocab_size // _TOKENS_PER_SPARE)
    return [*ROLE_TOKENS, *TOOL_TOKENS, *(f"<|spare_{number}|>" for number in range(spare))]
