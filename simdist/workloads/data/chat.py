"""Tokenization of conversations through a tokenizer's chat template, with labels only on the responses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from simdist.workloads.data.padding import IGNORED_LABEL
from simdist.workloads.data.records import Conversation, Tokenized

#: For a tokenizer without a template: one ``role: content`` line per message, and an end token after each response.
DEFAULT_TEMPLATE = (
    "{{ bos_token or '' }}{% for message in messages %}{{ message.role + ': ' + message.content }}"
    "{% if message.tool_calls %}{{ message.tool_calls | tojson }}{% endif %}"
    "{% if message.role == 'assistant' %}{{ eos_token or '' }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)


def tokenize_conversation(tokenizer: Any, conversation: Conversation) -> Tokenized:
    """Return a conversation's tokens, labeled from the start of each response to the end of its turn."""
    messages = conversation.messages
    if tokenizer.chat_template is None:
        prompt = f"{tokenizer.bos_token or ''}{messages[0]['content']}"
        text = f"{prompt}{messages[1]['content']}{tokenizer.eos_token or ''}"
        spans = [(len(prompt), len(text))]
    else:
        text = _render(tokenizer, conversation, len(messages))
        spans = [
            _locate_response(tokenizer, conversation, index, text)
            for index in range(conversation.first_response, len(messages))
            if messages[index]["role"] == "assistant" and messages[index].get("weight") != 0
        ]
    tokens = _encode(tokenizer, text)
    labels = [IGNORED_LABEL] * len(tokens)
    for span in spans:
        # A token that joins the end of the prompt with the start of the response belongs to the response.
        start, end = (_count_common(tokens, _encode(tokenizer, text[:offset])) for offset in span)
        labels[start:end] = tokens[start:end]
    return Tokenized(tokens, labels)


def tokenize_for_encoder(tokenizer: Any, conversation: Conversation) -> Tokenized:
    """Return all before the last response as the tokens, and that response as the labels."""
    messages = conversation.messages
    last = max((index for index, message in enumerate(messages) if message["role"] == "assistant"), default=0)
    if not last:
        return Tokenized([], [])
    prompt = messages[0]["content"] if tokenizer.chat_template is None else _render(tokenizer, conversation, last, True)
    encoded = tokenizer(prompt, text_target=messages[last]["content"], verbose=False)
    return Tokenized(encoded["input_ids"], encoded["labels"])


def _locate_response(tokenizer: Any, conversation: Conversation, index: int, text: str) -> tuple[int, int]:
    """Return the offsets in the rendered conversation ``text`` at which message ``index`` starts and its turn ends."""
    before = _render(tokenizer, conversation, index, prompts=True) if index else ""
    through = _render(tokenizer, conversation, index + 1)
    start = _count_common(before, text)
    if before and start == len(before) and text.startswith(through):
        return start, len(through)
    # Some templates render the last turn differently: they keep its reasoning, or add an end token.
    content = conversation.messages[index]["content"].rpartition("</think>")[2].strip()
    if not content or (found := text.find(content, start)) < 0:
        return start, max(start, _count_common(through, text))
    end = found + len(content)
    return found, end + _count_common(through.rpartition(content)[2], text[end:])


def _render(tokenizer: Any, conversation: Conversation, count: int, prompts: bool = False) -> str:
    text: str = tokenizer.apply_chat_template(
        conversation.messages[:count], tools=conversation.tools, tokenize=False, add_generation_prompt=prompts
    )
    return text


def _encode(tokenizer: Any, text: str) -> list[int]:
    return list(tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])


def _count_common(first: Sequence[object], second: Sequence[object]) -> int:
    """Return the length of the common prefix."""
    return next(
        (i for i, (a, b) in enumerate(zip(first, second, strict=False)) if a != b), min(len(first), len(second))
    )
