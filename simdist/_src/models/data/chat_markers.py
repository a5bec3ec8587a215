"""Unique markers in the fields of messages, which show where a chat template writes each field, if at all."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

from simdist._src.models.data.chat_messages import REASONING_KEYS, Message, map_functions
from simdist._src.models.data.chat_template import ChatTemplate

#: Markers have only letters and digits, which no filter escapes.
MARKER = re.compile(r"Zq7x\d+xQz")
GENERATION_MARKS = ("Zq7xopenxQz", "Zq7xclosexQz")
#: Templates act on tags and switches such as ``/no_think``, and trim whitespace, so markers go next to other text.
_PIECE = re.compile(r"<[^<>\s]{1,40}>|/\w*think|([^\s</]+)")


class Field(NamedTuple):
    """The index of a marker's message, and what it marks: ``content``, ``reasoning`` or ``tool calls``."""

    turn: int
    kind: str


class MarkedChat:
    """A conversation that is rendered with markers.

    Args:
        marks_empty: Whether empty contents get a marker, which a template may take for text.

    Attributes:
        messages: The messages with their markers.
        text: Their rendering. All offsets refer to it.
        generated: The start and end of each ``{% generation %}`` block.
        fields: The field of each marker.
        offsets: The first offset of each field's marker that was rendered, in ascending order.
        by_turn: These offsets for each message.
    """

    def __init__(self, template: ChatTemplate, messages: Sequence[Message], tools: Any, marks_empty: bool) -> None:
        self._marks_empty = marks_empty
        self.fields: dict[str, Field] = {}
        self.messages = [self._mark_message(turn, message) for turn, message in enumerate(messages)]
        self.text = template.render(self.messages, tools, marks=GENERATION_MARKS)
        self.generated = self._extract_blocks()
        found = list(MARKER.finditer(self.text))
        self._starts = [marker.start() for marker in found]
        self._lengths = [0, *accumulate(len(marker[0]) for marker in found)]
        self.offsets: dict[str, int] = {}
        self.by_turn: list[list[int]] = [[] for _ in messages]
        for marker in found:
            # A call's name may recur in the header of its result.
            if marker[0] in self.fields and marker[0] not in self.offsets:
                self.offsets[marker[0]] = marker.start()
                self.by_turn[self.fields[marker[0]].turn].append(marker.start())

    def unmark(self, offset: int) -> int:
        """Convert an offset to one in the text without markers."""
        return offset - self._lengths[bisect_left(self._starts, offset)]

    def list_omitted(self) -> list[Field]:
        """Return the fields that the template did not render in full."""
        return [field for marker, field in self.fields.items() if marker not in self.offsets]

    def _extract_blocks(self) -> list[tuple[int, int]]:
        """Remove the marks of ``{% generation %}`` blocks from the text, and return the blocks' offsets."""
        parts = re.split("|".join(GENERATION_MARKS), self.text)
        self.text = "".join(parts)
        ends = list(accumulate(map(len, parts)))
        return list(zip(ends[::2], ends[1::2], strict=False))

    def _mark_message(self, turn: int, message: Message) -> Message:
        marked = dict(map_functions(message, partial(self._mark_name, turn)))
        thoughts: dict[str, str] = {}
        for key in REASONING_KEYS:
            if isinstance(thought := message.get(key), str):
                if thought not in thoughts:  # datasets repeat it under several keys
                    thoughts[thought] = self._mark_text(thought, Field(turn, "reasoning"))
                marked[key] = thoughts[thought]
        thought, separator, content = message["content"].rpartition("</think>")
        thought = self._mark_text(thought, Field(turn, "reasoning"))
        text = self._mark_text(content, Field(turn, "content"))
        if text == content and self._marks_empty and "tool_calls" not in message and message["role"] != "system":
            text += self._create_marker(Field(turn, "content"))
        return marked | {"content": thought + separator + text}

    def _mark_name(self, turn: int, function: dict[str, Any]) -> dict[str, Any]:
        return function | {"name": function["name"] + self._create_marker(Field(turn, "tool calls"))}

    def _mark_text(self, text: str, field: Field) -> str:
        words = [piece for piece in _PIECE.finditer(text) if piece[1]]
        if not words:
            return text
        start = words[0].start()
        end = words[-1].end()
        return text[:start] + self._create_marker(field) + text[start:end] + self._create_marker(field) + text[end:]

    def _create_marker(self, field: Field) -> str:
        marker = f"Zq7x{len(self.fields)}xQz"
        self.fields[marker] = field
        return marker
