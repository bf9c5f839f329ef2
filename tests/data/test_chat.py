"""Row formats, chat templates and loss masks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from datasets import Dataset
from transformers import AutoModelForCausalLM, Qwen3MoeConfig

from moe_fragment.data.batch import IGNORED, NO_LOSS, TOKEN_BITS
from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.examples import stored_examples
from moe_fragment.data.rows import Example, RowError, parse_row
from moe_fragment.data.shard_writer import ShardWriter
from moe_fragment.data.tokenizer import byte_tokenizer
from tests.data.chats import MARKED_TEMPLATE, PROMPT, TEMPLATE, conversations, make_tokenizer, marked, turns

CALL = {"name": "add", "arguments": '{"x": 1}'}
RENDERED_CALL = '{"name": "add", "arguments": {"x": 1}}'
TOOL_USE = [*turns("Q"), {"role": "assistant", "content": None, "tool_calls": [{"function": CALL}]}]


def render(row: Any, template: str | None = TEMPLATE, *, bos: bool = False) -> list[str]:
    tokenizer = make_tokenizer(template, bos=bos)
    return [marked(tokenizer, example) for example in ExampleEncoder(tokenizer).encode(parse_row(row)[1])]


def sharegpt(messages: list[dict[str, Any]]) -> dict[str, Any]:
    speakers = {"user": "human", "assistant": "gpt"}
    return {
        "id": "a7",
        "conversations": [{"from": speakers[m["role"]], "value": m["content"]} for m in messages],
    }


@pytest.mark.parametrize(
    "row",
    [
        {"messages": turns("Q\n\nI", "A"), "prompt": "unused"},
        {"messages": [*turns("Q\n\nI"), {"role": "Assistant", "content": [{"type": "text", "text": "A"}]}]},
        sharegpt(turns("Q\n\nI", "A")),
        {"Instruction": "Q", "Input": "I", "Output": "A"},
        {"instruction": "Q\n\nI", "input": None, "output": "A"},
        {"prompt": turns("Q\n\nI"), "completion": turns("", "A")[1:]},
    ],
)
def test_formats_render_the_same_conversation(row: dict[str, Any]) -> None:
    assert render(row) == ["<turn>user: Q\n\nI<end>\n<turn>assistant: «A<end>\n»"]


def test_bos_comes_from_the_template_or_is_added_once() -> None:
    assert render({"prompt": "Q:", "completion": "A"}, bos=True) == ["<s>Q:«A<end>»"]
    assert render({"prompt": "<s>Q:", "completion": "A<end>"}, bos=True) == ["<s>Q:«A<end>»"]
    assert render({"messages": turns("Q", "A")}, "{{ bos_token }}" + TEMPLATE, bos=True)[0].startswith(
        "<s><turn>"
    )


@pytest.mark.parametrize("template", [TEMPLATE, MARKED_TEMPLATE])
def test_a_turn_with_weight_zero_has_no_loss(template: str) -> None:
    messages = turns("Q", "A", "R", "B")
    messages[1]["weight"] = 0
    (text,) = render({"messages": messages}, template)
    assert text[text.index("«") :] == "«B<end>\n»"


@pytest.mark.parametrize("row", [{"instruction": "Q", "output": " "}, {"prompt": "Q", "completion": ""}])
def test_an_empty_answer_is_not_trained_on(row: dict[str, str]) -> None:
    assert render(row) == [""]


def test_markers_are_extended_to_the_end_of_turn_token() -> None:
    template = MARKED_TEMPLATE.replace("<end>{{ '\\n' }}{% endgeneration %}", "{% endgeneration %}<end>")
    assert render({"messages": turns("Q", "A")}, template)[0].endswith("«A<end>»")
    other_terminator = template.replace("<end>", "<s>")
    assert render({"messages": turns("Q", "A")}, other_terminator)[0].endswith("«A<s>»")


def test_pretokenized_rows_lose_their_padding() -> None:
    row = {"input_ids": [0, 5, 6, 7], "attention_mask": [0, 1, 1, 1], "labels": [-100, -100, 6, 7]}
    assert parse_row(row) == ("input_ids", Example([5, 6, 7], [False, True, True]))


def test_templates_see_a_fixed_date() -> None:
    template = "{% if strftime_now is defined %}{{ 'On ' + strftime_now('%d.%m.%Y') }}{% endif %}" + TEMPLATE
    assert render({"messages": turns("Q", "A")}, template)[0].startswith("On 01.01.2025<turn>")
    with pytest.raises(RowError, match="would change from day to day"):
        render({"messages": turns("Q", "A")}, "{% set f = '%Y' %}{{ strftime_now(f) }}" + TEMPLATE)


def test_rewritten_turns_are_trained_as_they_are_generated() -> None:
    template = TEMPLATE.replace("m.content", "m.content if loop.last else m.content.split('|')[-1]")
    assert render({"messages": turns("Q", "hm|A", "R", "so|B")}, template) == [
        "<turn>user: Q<end>\n<turn>assistant: «hm|A<end>\n»",
        "<turn>user: Q<end>\n<turn>assistant: A<end>\n<turn>user: R<end>\n<turn>assistant: «so|B<end>\n»",
    ]


def test_a_generation_prompt_that_is_no_prefix_puts_no_loss_on_the_user() -> None:
    row = {"messages": turns("Q", "A")}
    assert render(row, TEMPLATE + "{{ 'hm' if add_generation_prompt }}") == render(row)
    assert render(row, PROMPT + TEMPLATE) == ["<turn>assistant: " + render(row)[0]]


def test_a_turn_without_a_terminator_ends_at_the_next_role_token() -> None:
    assert render({"messages": turns("Q", "A", "R", "B")}, TEMPLATE.replace("<end>{{ '\\n' }}", "")) == [
        "<turn>user: Q<turn>assistant: «A<turn>»user: R<turn>assistant: «B<turn>»"
    ]


@pytest.mark.parametrize(
    "row",
    [
        {
            "messages": [*TOOL_USE, {"role": "tool", "content": "2"}, *turns("", "A")[1:]],
            "tools": [{"name": "add"}],
        },
        {
            "conversations": [
                {"from": speaker, "value": value}
                for speaker, value in (
                    ("human", "Q"),
                    ("function_call", RENDERED_CALL),
                    ("observation", "2"),
                    ("gpt", "A"),
                )
            ],
            "tools": '[{"name": "add"}]',
        },
    ],
)
def test_tool_calls_have_a_loss_under_the_default_template(row: dict[str, Any]) -> None:
    assert render(row, None, bos=True) == [
        '<s>### Tools:\n[{"name": "add"}]\n### User:\nQ\n### Assistant:\n'
        f"«<tool_call>{RENDERED_CALL}</tool_call><end>»### Tool:\n2\n### Assistant:\n«A<end>»"
    ]


def test_tool_calls_are_never_dropped() -> None:
    with pytest.raises(RowError, match="which the chat template would drop"):
        render({"messages": TOOL_USE})
    (text,) = render({"messages": TOOL_USE}, "Use <|tool_call|>." + TEMPLATE)
    assert text.endswith(f"«<|tool_call|>[{RENDERED_CALL}]<end>\n»")
    as_text = (
        "{% for call in m.tool_calls %}{{ call.function.name + call.function.arguments }}{% endfor %}<end>"
    )
    assert render({"messages": TOOL_USE}, TEMPLATE.replace("<end>", as_text))[0].endswith(
        '«add{"x": 1}<end>\n»'
    )


def test_a_template_that_needs_null_content_is_refused() -> None:
    """Null fields never reach a template, so this one would render an empty turn."""
    template = TEMPLATE.replace(
        "m.content", "m.tool_calls[0].function.name if m.content is none else m.content"
    )
    with pytest.raises(RowError, match="which the chat template would drop"):
        render({"messages": TOOL_USE}, template)


def test_a_template_that_drops_text_is_refused() -> None:
    with pytest.raises(RowError, match="drops the text of messages"):
        render({"messages": turns("Q", "A")}, TEMPLATE.replace("m.content", "m.text"))


def test_a_template_that_takes_only_content_parts_gets_them() -> None:
    row = {"messages": turns("Q", "A")}
    assert render(row, TEMPLATE.replace("m.content", "m.content[0].text")) == render(row)


def test_the_byte_tokenizer_ends_a_turn_with_its_eos_token() -> None:
    tokenizer = byte_tokenizer()
    (example,) = ExampleEncoder(tokenizer).encode(parse_row({"messages": turns("Q", "A")})[1])
    assert example.input_ids[-2:] == [ord("A"), tokenizer.eos_token_id]
    assert example.loss_mask[-3:] == [False, True, True]


CHATS = [row["messages"] for row in conversations(9)]
TRL_CASES: dict[str, list[dict[str, Any]]] = {
    "messages": conversations(9),
    "prompt and completion": [{"prompt": f"Q{n}: " * n, "completion": "yes it is"} for n in range(1, 9)],
    "conversational prompt": [{"prompt": chat[:-1], "completion": chat[-1:]} for chat in CHATS],
    "input_ids": [{"input_ids": [5, 6, 7, 8], "labels": [-100, -100, 7, 8]}],
}


@pytest.mark.parametrize("case", TRL_CASES)
def test_token_ids_and_masks_match_trl(case: str, tmp_path: Path) -> None:
    """TRL needs generation markers. The result here is the same with and without them, truncation included."""
    from trl import SFTConfig, SFTTrainer

    dataset, width = Dataset.from_list(TRL_CASES[case]), 24
    config = Qwen3MoeConfig(
        vocab_size=300,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=4,
        num_experts=8,
        moe_intermediate_size=4,
    )
    trainer = SFTTrainer(
        AutoModelForCausalLM.from_config(config),
        SFTConfig(
            str(tmp_path),
            max_length=width,
            assistant_only_loss=case == "messages",
            use_cpu=True,
            bf16=False,
            report_to=[],
        ),
        train_dataset=dataset,
        processing_class=make_tokenizer(MARKED_TEMPLATE, bos=True),
    )
    expected = [(row["input_ids"], row["labels"]) for row in trainer.train_dataset]
    for template in (TEMPLATE, MARKED_TEMPLATE):
        tokenizer, writer = make_tokenizer(template, bos=True), ShardWriter(tmp_path, "data")
        examples = stored_examples(dataset, tokenizer, "auto", width, "data", writer)
        encoded = [tokens.tolist() for tokens in examples if len(tokens)]
        assert expected == [
            (
                [token & TOKEN_BITS for token in tokens],
                [IGNORED if token & NO_LOSS else token for token in tokens],
            )
            for tokens in encoded
        ]
