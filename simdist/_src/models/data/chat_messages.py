"""Conversion of the tool calls of ShareGPT and OpenAI to the messages that chat templates expect."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from simdist._src.base.files.json_reader import parse_json_cell

Message: TypeAlias = dict[str, Any]

REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
_CALL_ROLES = ("function_call", "tool_call")
_RESULT_ROLES = ("observation", "function", "function_response", "tool_response")
_THOUGHT = re.compile(r"\s*<think>.*?</think>\s*", re.DOTALL)


def normalize_messages(messages: Sequence[Message]) -> list[Message]:
    """Return messages with calls in the assistant's ``tool_calls``, and their results under the role ``tool``.

    Raises:
        ValueError: If a call is malformed.
    """
    normalized: list[Message] = []
    for given in messages:
        message = dict(given)
        calls = message.pop("tool_calls", None) or message.pop("function_call", None)
        if message["role"] in _RESULT_ROLES:
            message["role"] = "tool"
        elif message["role"] in _CALL_ROLES:
            thought = found[0] if (found := _THOUGHT.match(message["content"])) else ""
            calls = message["content"].removeprefix(thought)
            message |= {"role": "assistant", "content": thought}
            if not thought and normalized and normalized[-1]["role"] == "assistant":
                message = normalized.pop()  # parallel calls, and the text before them, are one turn
        if calls := parse_json_cell(calls):
            listed = calls if isinstance(calls, list) else [calls]
            message["tool_calls"] = [*message.get("tool_calls", ()), *map(_normalize_call, listed)]
        normalized.append(message)
    return normalized


def normalize_tools(tools: Any) -> Any:
    """Return the definitions of functions as ``{type, function}`` objects, or None if there are none."""
    if not isinstance(tools, list):
        return tools or None
    parsed = map(parse_json_cell, tools)
    return [{"type": "function", "function": x} if isinstance(x, dict) and "name" in x else x for x in parsed] or None


def map_functions(message: Message, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Message:
    """Return a normalized message with ``change`` applied to the ``{name, arguments}`` of each call."""
    if "tool_calls" not in message:
        return message
    return message | {"tool_calls": [call | {"function": change(call["function"])} for call in message["tool_calls"]]}


def _normalize_call(call: Any) -> dict[str, Any]:
    function = call.get("function", call) if isinstance(call, dict) else None
    if not (isinstance(function, dict) and isinstance(function.get("name"), str)):
        raise ValueError(f"the tool call or function_call {call!r:.80} is not a JSON object with a name")
    arguments = parse_json_cell(function.get("arguments") or function.get("parameters") or {})
    others = {key: x for key, x in call.items() if key not in ("name", "arguments", "parameters")}
    return others | {"type": "function", "function": {"name": function["name"], "arguments": arguments}}
