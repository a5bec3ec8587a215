"""Tokenization of conversations through a tokenizer's chat template, with labels only on the responses."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Any

from simdist._src.models.data.chat_messages import REASONING_KEYS, Message, normalize_messages, normalize_tools
from simdist._src.models.data.chat_spans import NO_STOP, LabeledText, Span, locate_responses
from simdist._src.models.data.chat_template import ChatTemplate, count_common_prefix
from simdist._src.models.data.padding import IGNORED_LABEL
from simdist._src.models.data.records import Conversation, Tokenized

#: The keys of a message that are read here, are checked with markers, or only identify it.
_KNOWN_KEYS = {"role", "content", "from", "value", "weight", "tool_calls", "tool_call_id", "id", *REASONING_KEYS}
_KNOWN_ROLES = ("system", "developer", "user", "assistant", "tool", "ipython")


class ChatTokenizer:
    """Tokenizes conversations. Each result comes with the record's defects, as predicates of "records"."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._templates: dict[str, ChatTemplate] = {}

    def tokenize(self, conversation: Conversation) -> tuple[Tokenized, set[str]]:
        """Return a conversation's tokens, labeled from the start of each response through its stop token."""
        if self._tokenizer.chat_template is None:
            return self._label_tokens(self._join(*conversation.messages))
        prompt = normalize_messages(conversation.messages[: conversation.first_response])
        messages = prompt + normalize_messages(conversation.messages[conversation.first_response :])
        tools = normalize_tools(conversation.tools)
        template = self._select_template(tools)
        responses = (turn for turn in range(len(prompt), len(messages)) if messages[turn]["role"] == "assistant")
        turns = [turn for turn in responses if messages[turn].get("weight") != 0]
        labeled = locate_responses(template, messages, tools, turns)
        labeled.defects.update(_iter_defects(template, messages, tools))
        return self._label_tokens(labeled)

    def tokenize_for_encoder(self, conversation: Conversation) -> tuple[Tokenized, set[str]]:
        """Return all before the last response as the tokens, and that response as the labels."""
        messages = normalize_messages(conversation.messages)
        last = max((index for index, message in enumerate(messages) if message["role"] == "assistant"), default=0)
        if not last:
            return Tokenized([], []), set()
        prompt = messages[0]["content"]
        if self._tokenizer.chat_template is not None:
            tools = normalize_tools(conversation.tools)
            prompt = self._select_template(tools).render(messages[:last], tools, prompts=True)
        encoded = self._tokenizer(prompt, text_target=messages[last]["content"], verbose=False)
        unused = (key for key in ("tool_calls", *REASONING_KEYS) if messages[last].get(key))
        defects = {f"have {key} in the response, of which only the content is predicted" for key in unused}
        return Tokenized(encoded["input_ids"], encoded["labels"]), defects

    def _select_template(self, tools: Any) -> ChatTemplate:
        source = self._tokenizer.get_chat_template(tools=tools)
        if source not in self._templates:
            self._templates[source] = ChatTemplate(self._tokenizer, source)
        return self._templates[source]

    def _join(self, question: Message, answer: Message) -> LabeledText:
        stop = self._tokenizer.eos_token or ""
        prompt = f"{self._tokenizer.bos_token or ''}{question['content']}"
        text = f"{prompt}{answer['content']}{stop}"
        return LabeledText(text, [Span(len(prompt), len(text), 1)], set() if stop else {NO_STOP})

    def _label_tokens(self, labeled: LabeledText) -> tuple[Tokenized, set[str]]:
        """Label the tokens that overlap a response, as transformers does."""
        text, spans, defects = labeled
        has_offsets = getattr(self._tokenizer, "is_fast", False)
        encoded = self._encode(text, return_offsets_mapping=has_offsets)
        tokens = list(encoded["input_ids"])
        labels = [IGNORED_LABEL] * len(tokens)
        if has_offsets:
            ends = [span.end for span in spans]
            for position, (start, end) in enumerate(encoded["offset_mapping"]):
                index = bisect_right(ends, min(start, end - 1))  # the offsets of a space may be trimmed to its end
                if index < len(spans) and end > spans[index].start:
                    labels[position] = tokens[position]
        else:
            for span in spans:
                start, end = (count_common_prefix(tokens, self._encode(text[:x])["input_ids"]) for x in span[:2])
                labels[start:end] = tokens[start:end]
        return Tokenized(tokens, labels), defects

    def _encode(self, text: str, **options: bool) -> Any:
        return self._tokenizer(text, add_special_tokens=False, verbose=False, **options)


def _iter_defects(template: ChatTemplate, messages: Sequence[Message], tools: Any) -> Iterator[str]:
    """Describe the unused parts of a conversation that have no markers."""
    if tools and template.render(messages, tools) == template.render(messages, [*tools, *tools]):
        yield "have tools whose definitions the chat template omits"
    for message in messages:
        if message["role"] not in _KNOWN_ROLES:
            yield f"have the unknown role {message['role']!r}, which gets no labels"
        if message.get("weight", 1) not in (0, 1):
            yield "have a weight other than 0 and 1, which counts as 1"
        for key in message.keys() - _KNOWN_KEYS:
            if key not in template.source and message[key] not in ("", []) and message["role"] != "tool":
                yield f"have messages with the key {key!r}, which is ignored"
        for call in message.get("tool_calls", ()):
            if not isinstance(call["function"]["arguments"], dict):
                yield "have tool calls whose arguments are not a JSON object"
            elif "tool_calls" in template.source and not template.keeps_arguments:
                yield "have tool calls whose arguments the chat template omits"
