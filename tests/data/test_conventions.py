"""Conversations are converted to the conventions of real chat templates."""

from __future__ import annotations

import re
from typing import Any
from unittest import mock

import pytest

from moe_fragment.data.chat import ExampleEncoder
from moe_fragment.data.rendering.renderer import OTHER_CONTEXT
from moe_fragment.data.rows import parse_row
from tests.data.chats import MARKED_TEMPLATE, PROMPT, TEMPLATE, make_tokenizer, marked, turns
from tests.data.templates import NAMES, template_tokenizer

CALL = {"name": "add", "arguments": {"x": 1}}
TOOL = {"name": "add", "description": "Adds.", "parameters": {"type": "object", "properties": {}}}


def render(template: str, messages: list[Any], **columns: Any) -> tuple[list[str], list[str]]:
    """Return the marked examples and the findings. `template` is Jinja source, or the name of one of TRL's."""
    if template.isidentifier() and template not in NAMES:
        pytest.skip(f"this version of TRL does not ship the template {template}")
    tokenizer = template_tokenizer(template) if template in NAMES else make_tokenizer(template)
    findings: list[str] = []
    _, chat = parse_row({"messages": messages, **columns}, report=findings.append)
    examples = ExampleEncoder(tokenizer).encode(chat, findings.append)
    return [marked(tokenizer, example) for example in examples], list(dict.fromkeys(findings))


def tool_use(role: str = "tool", **fields: Any) -> list[Any]:
    question, answer = turns("Q", "A")
    return [
        question,
        {"role": "assistant", "tool_calls": [CALL], **fields},
        {"role": role, "content": "2"},
        answer,
    ]


@pytest.mark.parametrize(
    "answer", [{"content": "<think>2+2</think>4"}, {"content": "4", "reasoning_content": "2+2"}]
)
@pytest.mark.parametrize(
    ("template", "ending"),
    [
        ("deepseek_r1_distill", "Assistant\uff5c><think>\n«2+2\n</think>\n\n4<\uff5cend"),
        ("deepseekv3_v5", "Assistant\uff5c><think>«2+2</think>4<\uff5cend"),
        ("deepseekv3_v5_training", "Assistant\uff5c><think>«2+2</think>4<\uff5cend"),
        (
            "gptoss",
            "«<|channel|>analysis<|message|>2+2<|end|><|start|>assistant<|channel|>final<|message|>4<",
        ),
    ],
)
def test_reasoning_is_trained(template: str, ending: str, answer: dict[str, str]) -> None:
    (text,), findings = render(template, [*turns("Q"), {"role": "assistant", **answer}])
    assert ending in text
    assert findings == []


def test_generation_markers_do_not_hide_earlier_reasoning() -> None:
    template = MARKED_TEMPLATE.replace(
        "m.content", "m.content if loop.last else m.content.split('</think>')[-1]"
    )
    texts, findings = render(template, turns("Q", "<think>a</think>A", "R", "<think>b</think>B"))
    assert (re.findall("«(.*?)<end>", "".join(texts)), findings) == (
        ["<think>a</think>A", "<think>b</think>B"],
        [],
    )


@pytest.mark.parametrize("template", ["qwen3", "glm4moe", "gptoss"])
def test_roles_are_mapped_to_those_that_the_template_renders(template: str) -> None:
    expected, _ = render(template, [{"role": "system", "content": "Be brief."}, *tool_use()])
    assert "Be brief." in expected[0]
    assert render(template, [{"role": "developer", "content": "Be brief."}, *tool_use("tool_response")]) == (
        expected,
        [],
    )


def test_any_role_that_the_template_renders_is_accepted() -> None:
    (text,), findings = render(TEMPLATE, [{"role": "narrator", "content": "N"}, *turns("Q", "A")])
    assert text.startswith("<turn>narrator: N<end>")
    assert findings == ["messages with the unknown role 'narrator' have no loss"]


@pytest.mark.parametrize("flag", [{"loss": False}, {"train": "false"}, {"weight": 0.0}])
def test_a_turn_can_be_excluded_from_the_loss(flag: dict[str, Any]) -> None:
    messages = turns("Q", "wrong", "R", "right")
    messages[1] |= flag
    (text,), findings = render(MARKED_TEMPLATE, messages)
    assert (text[text.index("«") :], findings) == ("«right<end>\n»", [])


def test_a_row_with_a_false_label_has_no_loss() -> None:
    assert render(TEMPLATE, turns("Q", "A"), label=False) == (
        [""],
        ["rows with a false `label` have no loss"],
    )
    assert render(TEMPLATE, turns("Q", "A"), label=True) == render(TEMPLATE, turns("Q", "A"))


def test_an_answer_follows_the_reasoning_of_its_tool_call() -> None:
    (text,), findings = render("gptoss", tool_use(thinking="Use add."))
    assert "«<|channel|>analysis<|message|>Use add.<|end|>" in text
    assert text.endswith('"2"<|end|><|start|>assistant«<|channel|>final<|message|>A<|return|>»')
    assert findings == []


def test_system_text_that_moves_to_the_last_message_precedes_each_answer() -> None:
    """Mistral-Nemo renders the system text only if the conversation ends with a user message."""
    template = (
        "{% for m in messages[1:] %}{% if m.role == 'user' %}[{{ messages[0].content + ' ' if loop.last }}"
        "{{ m.content }}]{% else %}{{ m.content }}<end>{% endif %}{% endfor %}"
    )
    messages = [{"role": "system", "content": "S"}, *turns("Q", "A", "R", "B")]
    assert render(template, messages) == (["[S Q]«A<end>»", "[Q]A<end>[S R]«B<end>»"], [])


def test_an_answer_without_the_reasoning_that_the_prompt_opens_is_reported() -> None:
    assert render("deepseek_r1_distill", turns("Q", "A"))[1] == [OTHER_CONTEXT]


def test_tools_get_the_wrapper_that_the_template_needs() -> None:
    expected, _ = render("gptoss", tool_use(), tools=[{"type": "function", "function": TOOL}])
    assert "// Adds.\ntype add" in expected[0]
    assert render("gptoss", tool_use(), tools=[TOOL]) == (expected, [])
    assert "type add" in render("gptoss", tool_use(), tools=[{"name": "add"}])[0][0]


def test_value_parts_and_tool_call_roles_are_read() -> None:
    call = {"role": "tool_call", "content": '{"name": "add", "arguments": {"x": 1}}'}
    messages = [{"role": "user", "content": [{"type": "text", "value": "Q"}]}, call, call, *tool_use()[2:]]
    assert render("qwen3", messages) == render("qwen3", tool_use(tool_calls=[CALL, CALL]))


def test_arguments_that_are_no_json_object_are_passed_on_and_reported() -> None:
    texts, (finding,) = render("qwen3", tool_use(tool_calls=[{"name": "python", "arguments": "print(1)"}]))
    assert '"arguments": print(1)}' in texts[0]
    assert "not a JSON object" in finding


def test_an_answer_that_ends_its_own_turn_gets_no_second_terminator() -> None:
    assert render(TEMPLATE, turns("Q", "A<end>")) == render(TEMPLATE, turns("Q", "A"))


def test_dropped_text_is_reported_even_if_it_also_occurs_elsewhere() -> None:
    template = TEMPLATE.replace("in messages", "in messages if m.role != 'system'")
    _, findings = render(template, [{"role": "system", "content": "Q"}, *turns("Q", "A")])
    assert findings == ["the chat template drops text of 'system' messages"]


def test_text_that_is_dropped_only_from_some_rows_is_reported() -> None:
    template = (
        "{% for m in messages %}<turn>{{ m.role }}: {{ m.content.split('#')[0] }}<end>{% endfor %}" + PROMPT
    )
    assert render(template, turns("Q", "A"))[1] == []
    assert render(template, turns("Q # hint", "A"))[1] == ["the chat template drops text of 'user' messages"]


@pytest.mark.parametrize("template", ["qwen3", "gptoss", "glm4moe"])
def test_a_conversation_with_a_known_structure_is_rendered_once(template: str) -> None:
    tokenizer = template_tokenizer(template)
    encoder = ExampleEncoder(tokenizer)
    encoder.encode(parse_row({"messages": tool_use() * 3, "tools": [TOOL]})[1])
    other = tool_use(tool_calls=[{"name": "find", "arguments": {"a": [1], "b": 'say "hi"'}}])
    with mock.patch.object(tokenizer, "apply_chat_template", wraps=tokenizer.apply_chat_template) as apply:
        encoder.encode(parse_row({"messages": other * 3, "tools": [TOOL, TOOL]})[1])
    assert apply.call_count == 1
