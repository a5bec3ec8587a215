"""The parts of a rendered conversation that the assistant generates.

They are the template's ``{% generation %}`` blocks, if it has them. Otherwise a response starts where the prompt for it
ends, and ends where a conversation that stops after it does. Both texts are rendered from a few messages, so the time
is linear in the number of turns. They are aligned with the whole conversation at their last marker, since templates
render earlier text differently once more turns follow.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

from simdist._src.models.data.chat_markers import MARKER, MarkedChat
from simdist._src.models.data.chat_messages import Message
from simdist._src.models.data.chat_template import PROBE_TEXT, ChatTemplate

NO_STOP = "have a response without a stop token, which does not teach the model to stop"


class Span(NamedTuple):
    """The offsets of text that belongs to the message with the index ``turn``."""

    start: int
    end: int
    turn: int


class LabeledText(NamedTuple):
    """A rendered conversation, its responses in order, and warnings that complete the sentence "3 records ..."."""

    text: str
    spans: list[Span]
    defects: set[str]


def locate_responses(
    template: ChatTemplate, messages: Sequence[Message], tools: Any, turns: Collection[int]
) -> LabeledText:
    """Render a conversation, and locate the assistant's messages that have the indices ``turns``.

    Raises:
        ValueError: If they cannot be separated from the other messages. The template may raise anything.
    """
    text = template.render(messages, tools)
    attempts = (MarkedChat(template, messages, tools, marks_empty) for marks_empty in (True, False))
    chat = next((attempt for attempt in attempts if MARKER.sub("", attempt.text) == text), None)
    if chat is None:
        raise ValueError("the template rewrites the text of messages, so their positions are unknown")
    omitted = chat.list_omitted()
    defects = {f"have {kind} of the role {messages[i]['role']!r} that the chat template omits" for i, kind in omitted}
    # Labels on what is left of such a turn would teach the model to say nothing.
    trained = set(turns) - {turn for turn, _ in omitted if not chat.by_turn[turn]}
    spans = [span for span in _assign_blocks(chat) if span.turn in trained]
    mislabeled = _find_mislabeled(chat, spans, trained)
    if not chat.generated or mislabeled - trained:
        if chat.generated:
            defects.add("have other turns within the template's generation marks, which are therefore not used")
        spans = sorted(_derive_spans(template, chat, tools, trained))
        if mislabeled := _find_mislabeled(chat, spans, trained):
            raise ValueError(f"the template does not separate message {min(mislabeled) + 1} from its neighbors")
    elif mislabeled:
        defects.add("have reasoning or responses outside the template's generation marks, which get no labels")
    spans = [Span(chat.unmark(start), chat.unmark(end), turn) for start, end, turn in spans]
    return _add_stops(template, messages, LabeledText(text, spans, defects))


def _assign_blocks(chat: MarkedChat) -> Iterator[Span]:
    """Yield the template's own blocks. One without a marker, such as an end token, joins the adjacent response."""
    offsets = list(chat.offsets.values())
    turns = [chat.fields[marker].turn for marker in chat.offsets]
    for start, end in chat.generated:
        turn = turns[count - 1] if (count := bisect_left(offsets, end)) else 0
        while turn < len(chat.messages) and chat.messages[turn]["role"] != "assistant":
            turn += 1
        if start < end:
            yield Span(start, end, turn)


def _find_mislabeled(chat: MarkedChat, spans: Sequence[Span], trained: Collection[int]) -> set[int]:
    """Return the messages that are trained on but not covered by ``spans``, or the reverse."""
    starts = [span.start for span in spans]
    turns = set()
    for turn, offsets in enumerate(chat.by_turn):
        for offset in offsets:
            count = bisect_left(starts, offset + 1)
            if (count > 0 and offset < spans[count - 1].end) != (turn in trained):
                turns.add(turn)
    return turns


def _derive_spans(template: ChatTemplate, chat: MarkedChat, tools: Any, trained: Collection[int]) -> Iterator[Span]:
    messages = chat.messages
    system = [0] if messages and messages[0]["role"] == "system" else []
    question: list[int] = []
    recent = 0
    for turn, message in enumerate(messages):
        if turn in trained:
            history = [messages[i] for i in sorted({*system, *question, *range(recent, turn)})]
            yield from _derive_turn(template, chat, tools, history, turn)
        if message["role"] == "user" and chat.by_turn[turn]:
            question = [turn]
        if message["role"] in ("user", "assistant") and chat.by_turn[turn]:
            recent = turn


def _derive_turn(template: ChatTemplate, chat: MarkedChat, tools: Any, history: list[Message], turn: int) -> list[Span]:
    """Return the spans of a response, given the few messages ``history`` that lead to it."""
    message = chat.messages[turn]
    own = [marker for marker in MARKER.findall(message["content"]) if marker in chat.offsets]
    content = [Span(chat.offsets[own[0]], chat.offsets[own[-1]] + len(own[-1]), turn)] if own else []
    following = chat.by_turn[turn + 1] if turn + 1 < len(chat.messages) else []
    # Gemma 4 writes the results of calls before the text that came with them.
    apart = content if content and following and following[0] < content[0].start else []
    if apart:
        message = message | {"content": ""}
    for before in (history, chat.messages[:turn]):
        if texts := _render_turn(template, tools, before, message):
            return [_derive_span(template, chat, *texts, turn), *apart]
    return content  # such as a greeting, if the template requires a question


def _render_turn(
    template: ChatTemplate, tools: Any, history: list[Message], message: Message
) -> tuple[str, str] | None:
    """Return the text up to a response and the text with it, or None if the template rejects so few messages."""
    has_prompt = bool(history) and template.has_prompt
    before = history if has_prompt else [*history, {"role": "assistant", "content": PROBE_TEXT}]
    try:
        prompt = template.render(before, tools, prompts=has_prompt)
        answered = template.render([*history, message], tools)
    except Exception:  # a template may raise anything
        return None
    return prompt if has_prompt else prompt.rpartition(PROBE_TEXT)[0], answered


def _derive_span(template: ChatTemplate, chat: MarkedChat, prompt: str, answered: str, turn: int) -> Span:
    def align(text: str) -> int:
        """Return the offset up to which the conversation agrees with the end of ``text``."""
        shared = [marker for marker in MARKER.findall(text) if marker in chat.offsets]
        last = max(shared, key=chat.offsets.__getitem__, default="")
        offset = chat.offsets.get(last, 0)
        return offset + template.count_common(text[text.index(last) :], chat.text, offset)

    start = align(prompt)
    end = max(start, align(answered))
    if not template.has_prompt:  # it may always end with the header of a further response
        tags = list(template.tag.finditer(chat.text, max([start, *chat.by_turn[turn]]), end))
        end = next((tag.end() for tag in tags[:-1] if tag[0] in template.stops), end)
    return Span(start, end, turn)


def _add_stops(template: ChatTemplate, messages: Sequence[Message], labeled: LabeledText) -> LabeledText:
    """Extend each response that lacks a stop token to the one after it, or else report it."""
    text, spans, defects = labeled
    # A call may have a stop token of its own.
    tagged = {turn for start, end, turn in spans if not template.tag.split(text[start:end])[-1].strip()}
    for turn, index in {span.turn: index for index, span in enumerate(spans)}.items():
        start, end, _ = spans[index]
        calls = "tool_calls" in messages[turn]
        tags = template.tag.findall(text, start, end)
        if template.stops.intersection(tags[-1:]):
            continue
        if turn == len(messages) - 1 and not text[end:].strip():
            text += template.next_roles.get("tool" if calls else "user", "")
        following = template.read_tag(text, end)
        if following.strip() in template.stops:
            spans[index] = Span(start, end + len(following), turn)
            continue
        continues = turn + 1 < len(messages) and messages[turn + 1]["role"] == "assistant"
        if not ((calls and turn in tagged) or continues or template.stops.intersection(tags)):
            defects.add(NO_STOP)
    return LabeledText(text, spans, defects)
