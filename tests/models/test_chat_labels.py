"""Labels cover the assistant's turns and their stop tokens under every style of chat template."""

from itertools import groupby
from unittest.mock import Mock

import pytest

from simdist._src.models.data.chat import ChatTokenizer
from simdist._src.models.data.records import Conversation
from simdist._src.models.hugging_face import create_byte_tokenizer

pytestmark = pytest.mark.slow  # transformers takes seconds to import

CALLS = "{% for c in m.tool_calls or [] %}{{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}"
BODY = "{{ m.content | trim }}" + CALLS
THOUGHT = "{% if loop.last and m.role == 'assistant' %}<think>{{ m.reasoning_content }}</think>{% endif %}"
CALL = {"name": "f", "arguments": '{"x": 1}'}


def template(body=BODY + "<end>", prompt="", ending=""):
    turns = "{% for m in messages %}<{{ m.role }}>" + body + "{% endfor %}"
    return turns + "{% if add_generation_prompt %}<assistant>" + prompt + "{% else %}" + ending + "{% endif %}"


def marked(inside, after=""):
    block = "{%- generation -%} " + inside + " {%- endgeneration %}" + after
    return template("{% if m.role == 'assistant' %}:" + block + "{% else %}{{ m.content }}<end>{% endif %}")


def say(content, role="assistant", **keys):
    return {"role": role, "content": content, **keys}


ASK = say("Good or Bad?", "user")
CHAT = [ASK, say("Good"), ASK, say(" Bad ")]
ANSWERS = ["Good<end>", "Bad<end>"]
TOOL_CHAT = [ASK, say("", tool_calls=[{"function": CALL}]), say("7", "tool"), say("7")]
TOOL_ANSWERS = ['f{"x": 1}<end>', "7<end>"]


def create_tokenizer(source):
    tokenizer = create_byte_tokenizer()
    tokenizer.chat_template = source
    return tokenizer


@pytest.mark.parametrize(
    ("source", "messages", "expected", "defect"),
    [
        (template(), CHAT, ANSWERS, ""),
        (template("{{ 'Note: ' if loop.last and m.role == 'user' }}" + BODY + "<end>"), CHAT, ANSWERS, ""),
        (template("{{ m.content[0].text | trim }}<end>"), CHAT, ANSWERS, ""),
        (template(ending="<assistant>"), CHAT, ANSWERS, ""),
        (
            template(BODY + "{{ '<eos>' if loop.last and m.role != 'user' else '<end>' }}"),
            CHAT,
            ["Good<end>", "Bad<eos>"],
            "",
        ),
        (template(), [say("Hi"), ASK, say(""), ASK, say("No", weight=0)], ["Hi<end>", "<end>"], ""),
        (template(ending="<eos>"), [ASK, say("<think>a</think>a"), ASK], ["<think>a</think>a<end>"], ""),
        (
            template(THOUGHT + BODY + "<end>", "<think></think>"),
            [ASK, say("2", reasoning_content="2!")],
            ["2!</think>2<end>"],
            "",
        ),
        (template(THOUGHT + BODY + "<end>"), [*TOOL_CHAT, ASK], TOOL_ANSWERS, ""),
        (template(BODY), TOOL_CHAT, ['f{"x": 1}<tool>', "7<user>"], ""),
        (template().replace("| tojson", "+ ''"), TOOL_CHAT, TOOL_ANSWERS, ""),
        (template(), [ASK, say("", function_call=CALL), say("7", "function"), say("7")], TOOL_ANSWERS, ""),
        (template(), [ASK, say('{"name": "f"}', "function_call"), say("7", "observation")], ["f{}<end>"], ""),
        (marked(BODY + "<end>"), CHAT, ANSWERS, ""),
        (marked(BODY, "<end>"), [*CHAT, ASK, say("No", weight=0)], ANSWERS, ""),
        (marked("<end>", BODY), CHAT[:2], ["<end>"], "outside the template's generation marks"),
        (template("{% generation %}" + BODY + "<end>{% endgeneration %}"), CHAT, ANSWERS, "other turns"),
        (template("{{ m.content }}<end>"), TOOL_CHAT, ["7<end>"], "tool calls"),
        (template(BODY + "."), CHAT, ["Good.", "Bad."], "stop token"),
        (template(), [*CHAT, say("a", "bot")], ANSWERS, "'bot'"),
        (template(), [ASK, say("a", train=False)], ["a<end>"], "'train'"),
        (template(BODY + "{{ strftime_now('%d %b %Y') }}<end>"), CHAT[:2], ["Good26 Jul 2024<end>"], ""),
    ],
    ids=lambda value: "",
)
def test_labels_cover_the_responses_or_the_defect_is_named(source, messages, expected, defect):
    (_, labels, _), defects = ChatTokenizer(create_tokenizer(source)).tokenize(Conversation(messages))
    assert [bytes(run).decode() for is_labeled, run in groupby(labels, lambda x: x >= 0) if is_labeled] == expected
    assert defect in str(defects) if defect else not defects


def test_rendered_messages_are_linear_in_the_turns():
    tokenizer = create_tokenizer(template())
    tokenizer.apply_chat_template = render = Mock(wraps=tokenizer.apply_chat_template)
    ChatTokenizer(tokenizer).tokenize(Conversation(CHAT * 50))
    assert sum(len(call.args[0]) for call in render.call_args_list) < 5 * len(CHAT * 50)
