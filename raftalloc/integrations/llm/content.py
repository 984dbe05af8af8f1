"""Measure the generated content of a response, for a bill without reported usage."""

from typing import Final

from raftalloc.integrations.llm.estimate import BYTES_PER_TOKEN, content_tokens
from raftalloc.integrations.llm.payload import JsonObject

OUTPUT_FIELDS: Final = ("candidates", "choices", "content", "message", "output", "steps", "text")
"""The members of a whole response that hold its content."""

_TEXT_FIELDS: Final = frozenset((
    "arguments", "code", "content", "delta", "input", "name", "partial_json", "reasoning",
    "reasoning_content", "refusal", "text", "thinking", "transcript",
))  # fmt: skip
# A tool call's arguments, where they are an object instead of text.
_ARGUMENT_FIELDS: Final = ("args", "arguments", "input")
_REASONING_FIELDS: Final = frozenset((
    "reasoning", "reasoning_content", "reasoning_details", "reasoningContent", "thinking", "thought",
))  # fmt: skip


def measure_content(members: JsonObject) -> tuple[int, bool]:
    """Return the bytes of generated text and tool calls, and whether there is reasoning."""
    pending: list[tuple[str, object]] = list(members.items())
    texts = set()  # Gateways repeat reasoning under several names.
    size = 0
    has_reasoning = False
    while pending:
        field, value = pending.pop()
        if not value:
            continue
        if field in _REASONING_FIELDS:
            has_reasoning = True
        if isinstance(value, str):
            if field in _TEXT_FIELDS:
                texts.add(value)
        elif isinstance(value, list):
            pending += [(field, item) for item in value]
        elif isinstance(value, dict):
            if field in _ARGUMENT_FIELDS:
                size += content_tokens(value) * BYTES_PER_TOKEN
            else:
                pending += value.items()
    for text in texts:
        size += len(text.encode(errors="replace"))
    return size, has_reasoning
