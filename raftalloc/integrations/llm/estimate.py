"""Estimate the token cost of a request without a tokenizer."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftalloc.integrations.llm.payload import JsonObject, first_count

BYTES_PER_TOKEN: Final = 4
ATTACHMENT_TOKENS: Final = 1_600
DEFAULT_OUTPUT_TOKENS: Final = 1_024

_GENERATION_PATHS: Final = ("/completions", "/responses", "/messages")
_PROMPT_FIELDS: Final = ("messages", "input", "prompt", "system", "instructions", "tools")
_OUTPUT_LIMITS: Final = ("max_completion_tokens", "max_output_tokens", "max_tokens")
# The encoded size of these content blocks says little about their cost.
_ATTACHMENTS: Final = (
    "base64", "file", "image", "image_url", "input_audio", "input_file", "input_image", "url",
)  # fmt: skip


class Tokens(NamedTuple):
    """The input and output tokens of one call."""

    input: int
    output: int


def estimate_tokens(path: str, body: JsonObject) -> Tokens:
    """Estimate input tokens from the prompt's size, and output tokens from the output limit.

    Args:
        path: The URL path, such as `/v1/messages`.
        body: The request's JSON body, or an empty dictionary if it has none.

    Returns:
        The estimate, which is zero unless the endpoint generates or embeds text.
    """
    if path.endswith("/embeddings"):
        return Tokens(_prompt_tokens(body), 0)
    if path.endswith(_GENERATION_PATHS):
        limit = first_count(body, *_OUTPUT_LIMITS) or DEFAULT_OUTPUT_TOKENS
        return Tokens(_prompt_tokens(body), limit * (first_count(body, "n") or 1))
    return Tokens(0, 0)


def _prompt_tokens(body: JsonObject) -> int:
    tokens = 0
    pending = [body.get(field) for field in _PROMPT_FIELDS]
    while pending:
        match pending.pop():
            case str(text):
                tokens += -(-len(text.encode(errors="replace")) // BYTES_PER_TOKEN)
            case [int(), *_] as token_ids:
                tokens += len(token_ids)
            case list(items):
                pending += items
            case {"type": kind} if kind in _ATTACHMENTS:
                tokens += ATTACHMENT_TOKENS
            case dict(fields):
                pending += [*fields, *fields.values()]
    return tokens
