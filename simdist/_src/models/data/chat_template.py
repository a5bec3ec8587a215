"""Reproducible rendering of a tokenizer's chat template, and what trial conversations reveal about it."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from simdist._src.models.data.chat_messages import Message, map_functions

#: For a tokenizer without a template: one ``role: content`` line per message, and an end token after each response.
DEFAULT_TEMPLATE = (
    "{{ bos_token or '' }}{% for message in messages %}{{ message.role + ': ' + message.content }}"
    "{% if message.tool_calls %}{{ message.tool_calls | tojson }}{% endif %}"
    "{% if message.role == 'assistant' %}{{ eos_token or '' }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
#: What templates take for today, by ``strftime`` code. Llama 3's use the same date if they have no clock.
TEMPLATE_DATE = {
    **dict.fromkeys(("d", "-d", "e"), "26"),
    **dict.fromkeys("HMS", "00"),
    "a": "Fri",
    "A": "Friday",
    "b": "Jul",
    "B": "July",
    "m": "07",
    "-m": "7",
    "y": "24",
    "Y": "2024",
    "F": "2024-07-26",
    "I": "12",
    "p": "AM",
}
PROBE_TEXT = "Zqprobe"

_GENERATION_TAG = re.compile(r"(\{%[-+]?\s*(end)?generation)\s*([-+]?%\})")
_QUESTION = {"role": "user", "content": "Why"}
_ANSWER = {"role": "assistant", "content": PROBE_TEXT}
_FUNCTION = {"name": "find", "arguments": {"key": PROBE_TEXT}}
_CALL = {"role": "assistant", "content": "", "tool_calls": [{"id": "1" * 9, "type": "function", "function": _FUNCTION}]}
_RESULT = {"role": "tool", "content": "Found", "name": "find", "tool_call_id": "1" * 9}


def fix_date(source: str, date: Mapping[str, str]) -> str:
    """Return a template whose ``strftime_now`` formats ``date``. Templates cannot be passed a Python function."""
    if "strftime_now" not in source:
        return source
    filters = "".join(f"|replace('%{code}', '{value}')" for code, value in date.items())
    return "{% macro strftime_now(format) %}{{ format" + filters + " }}{% endmacro %}\n" + source


def count_common_prefix(first: Sequence[object], second: Sequence[object]) -> int:
    """Return the length of the common prefix."""
    differences = (i for i, (a, b) in enumerate(zip(first, second, strict=False)) if a != b)
    return next(differences, min(len(first), len(second)))


class ChatTemplate:
    """The template ``source`` with the special tokens of ``tokenizer``.

    Attributes:
        tag: Matches a control token, such as ``<|im_end|>`` or ``[INST]``.
        has_prompt: Whether the template follows ``add_generation_prompt``.
        keeps_arguments: Whether it renders the arguments of a tool call.
        stops: The tags that end a response.
        next_roles: If turns have no end tag, as in GLM: the tag that starts the ``user`` or ``tool`` turn after them.
    """

    def __init__(self, tokenizer: Any, source: str) -> None:
        self._tokenizer = tokenizer
        self.source = fix_date(source, TEMPLATE_DATE)
        added = [x for x in tokenizer.get_added_vocab() if x.strip() and (x in source or x == tokenizer.eos_token)]
        added.sort(key=len, reverse=True)
        self.tag = re.compile("|".join([*map(re.escape, added), r"<[^<>\s]{1,40}>", r"\[/?[A-Z_]{3,}\]"]))
        self._takes_parts = False
        self._takes_json_text = False
        self._detect_input_types()
        self.keeps_arguments = PROBE_TEXT in self._probe(_CALL)
        self.has_prompt = self._probe() != self._probe(prompts=True)
        ending = self._probe(_ANSWER).partition(PROBE_TEXT)[2]
        following = self._probe(_ANSWER, _QUESTION).partition(PROBE_TEXT)[2]
        self.stops = {tokenizer.eos_token, *self.tag.findall(ending)[:1], self.read_tag(following).strip()} - {None, ""}
        self.next_roles: dict[str, str] = {}
        if not ending.strip():
            result = self._probe(_CALL, _RESULT).removeprefix(self._probe(_CALL))
            self.next_roles = {"user": self.read_tag(following).strip(), "tool": self.read_tag(result).strip()}
            self.stops |= set(self.next_roles.values()) - {""}

    def render(
        self, messages: Sequence[Message], tools: Any = None, *, prompts: bool = False, marks: Sequence[str] = ()
    ) -> str:
        """Return the text of ``messages``.

        Args:
            prompts: Whether to end with the prompt for a response.
            marks: The strings to write at the start and at the end of each ``{% generation %}`` block.
        """
        source = self.source
        if marks:
            source = _GENERATION_TAG.sub(
                lambda tag: tag[1] + " %}{% if true %}" + marks[bool(tag[2])] + "{% endif " + tag[3], source
            )
        if self._takes_json_text:
            messages = [map_functions(message, _serialize_arguments) for message in messages]
        if self._takes_parts:
            messages = [message | {"content": [{"type": "text", "text": message["content"]}]} for message in messages]
        text: str = self._tokenizer.apply_chat_template(
            list(messages), tools=tools, chat_template=source, tokenize=False, add_generation_prompt=prompts
        )
        return text

    def read_tag(self, text: str, start: int = 0) -> str:
        """Return the tag at ``start`` with any whitespace before it, or an empty string."""
        position = start
        while text[position : position + 1].isspace():
            position += 1
        found = self.tag.match(text, position)
        return text[start : found.end()] if found else ""

    def count_common(self, expected: str, text: str, start: int) -> int:
        """Return the length of the common prefix of ``expected`` and ``text[start:]`` that splits no tag."""
        length = count_common_prefix(expected, text[start : start + len(expected)])
        return next((tag.start() for tag in self.tag.finditer(expected) if tag.start() < length < tag.end()), length)

    def _detect_input_types(self) -> None:
        """Find out whether contents must be lists of parts, as for vision models, and arguments JSON text."""
        if PROBE_TEXT not in self._probe(_ANSWER):
            self._takes_parts = True
            if PROBE_TEXT not in self._probe(_ANSWER):
                self._takes_parts = False
        call = self._probe(_CALL)
        if PROBE_TEXT not in call or repr(_FUNCTION["arguments"]) in call:
            self._takes_json_text = True
            if PROBE_TEXT not in self._probe(_CALL):
                self._takes_json_text = False

    def _probe(self, *messages: Any, prompts: bool = False) -> str:
        """Return the text of a question and ``messages``, or an empty string if the template rejects them."""
        for system in ([], [{"role": "system", "content": "Help"}]):
            try:
                return self.render([*system, _QUESTION, *messages], prompts=prompts)
            except Exception:  # a template may raise anything
                continue
        return ""


def _serialize_arguments(function: dict[str, Any]) -> dict[str, Any]:
    arguments = function["arguments"]
    return (
        function if isinstance(arguments, str) else function | {"arguments": json.dumps(arguments, ensure_ascii=False)}
    )
