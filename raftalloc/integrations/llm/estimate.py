"""Estimate the tokens of a request without a tokenizer."""

import re
from typing import Final, NamedTuple

from raftalloc.integrations.llm.endpoints import embeds, runs_model
from raftalloc.integrations.llm.payload import COUNT_MAX, JsonObject, as_object, first_count

BYTES_PER_TOKEN: Final = 4
ATTACHMENT_TOKENS: Final = 1_600
DEFAULT_OUTPUT_TOKENS: Final = 1_024
OUTPUT_LIMITS: Final = ("max_completion_tokens", "max_output_tokens", "max_tokens")
NO_OUTPUT_LIMIT: Final = -1
"""llama.cpp generates without a limit for this value."""
CHOICE_COUNTS: Final = ("n", "best_of")
UPLOAD_BYTES: Final = "upload bytes"
"""The key under which a parsed form has the size of its files."""
AUDIO_BYTES_PER_TOKEN: Final = 500

# Gemini and Bedrock keep their settings in an object.
_GROUPS: Final = ("generationConfig", "generation_config", "inferenceConfig")
_NESTED_LIMITS: Final = ("maxOutputTokens", "max_output_tokens", "maxTokens")
_NESTED_CHOICE_COUNTS: Final = ("candidateCount", "candidate_count")
_TEXT_FIELDS: Final = (
    "arguments", "content", "input", "instructions", "output", "prompt", "suffix", "system", "text",
    "inputText", "system_instruction",
)  # fmt: skip
# Any other list or object in a request, such as a tool or a response schema, reaches the model.
_SETTINGS: Final = (
    "anthropic_beta", "cache_control", "include", "logit_bias", "metadata", "stream_options",
)  # fmt: skip
# These content blocks may hold only a URL or a file ID.
_ATTACHMENTS: Final = (
    "audio_url", "base64", "computer_screenshot", "file", "image", "image_url", "input_audio",
    "input_file", "input_image", "url", "video_url",
)  # fmt: skip
DATA_URL: Final = re.compile(r"data:[^,]{0,200};base64,", re.IGNORECASE)
_BASE64_BYTES: Final = ATTACHMENT_TOKENS * BYTES_PER_TOKEN
_BASE64: Final = re.compile(rf"[A-Za-z0-9+/_\r\n-]{{{_BASE64_BYTES}}}")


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
        The estimate, which is zero unless the request generates or embeds text.
    """
    if not runs_model(path, body):
        return Tokens(0, 0)
    prompt = sum(
        content_tokens(value, field)
        for field, value in body.items()
        if field in _TEXT_FIELDS or (isinstance(value, list | dict) and field not in _SETTINGS)
    )
    if UPLOAD_BYTES in body and (size := first_count(body, UPLOAD_BYTES)):
        prompt += -(-size // AUDIO_BYTES_PER_TOKEN) if "/audio/" in path else ATTACHMENT_TOKENS
    if embeds(path):
        return Tokens(prompt, 0)
    return Tokens(prompt, output_limit(body, DEFAULT_OUTPUT_TOKENS))


def output_limit(body: JsonObject, default: int = 0) -> int:
    """Return the most tokens that a request can generate, over all its choices."""
    limit = declared_limit(body)[1] or default
    limit *= _largest_setting(body, CHOICE_COUNTS, _NESTED_CHOICE_COUNTS)[1] or 1
    match body.get("prompt"):
        case [str() | list(), *_] as prompts:  # Each has its own completions.
            limit *= len(prompts)
    return min(limit, COUNT_MAX)


def declared_limit(body: JsonObject) -> tuple[str, int]:
    """Return the name and value of a request's output limit, or ("", 0)."""
    if NO_OUTPUT_LIMIT in map(body.get, OUTPUT_LIMITS):
        return "", 0
    return _largest_setting(body, OUTPUT_LIMITS, _NESTED_LIMITS)


def _largest_setting(
    body: JsonObject, fields: tuple[str, ...], nested_fields: tuple[str, ...]
) -> tuple[str, int]:
    name = ""
    largest = 0
    groups = [(as_object(body[group]), nested_fields) for group in _GROUPS if group in body]
    for source, names in (body, fields), *groups:
        for field in names:
            if field in source and (count := first_count(source, field) or 0) > largest:
                name = field
                largest = count
    return name, largest


def content_tokens(content: object, field: str = "content") -> int:
    """Estimate the tokens of a JSON value. The size of encoded media says little about its cost."""
    tokens = 0
    pending = [(field, content)]
    while pending:
        field, content = pending.pop()
        if isinstance(content, str):
            tokens += ATTACHMENT_TOKENS if _is_encoded(field, content) else _text_tokens(content)
        elif isinstance(content, dict):
            if content.get("type") in _ATTACHMENTS:
                tokens += ATTACHMENT_TOKENS
            else:
                tokens += sum(map(_text_tokens, content))
                pending += content.items()
        elif isinstance(content, list):
            if content and isinstance(content[0], int):  # token IDs
                tokens += len(content)
            else:
                pending += [(field, item) for item in content]
    return tokens


def uncounted_tokens(content: object, field: str = "content") -> int:
    """Return the tokens of the strings that `content_tokens` takes for media, if they are text."""
    tokens = 0
    pending = [(field, content, False)]
    while pending:
        field, content, is_attachment = pending.pop()
        if isinstance(content, str):
            if DATA_URL.match(content):
                tokens += len(content) * 2 // 3  # Base64 takes about 1.5 bytes per token.
            elif is_attachment or _is_encoded(field, content):
                tokens += _text_tokens(content)
        elif isinstance(content, dict):
            is_attachment |= content.get("type") in _ATTACHMENTS
            for key, value in content.items():
                # A shorter string fits in the estimate of one attachment.
                if not isinstance(value, str) or len(value) > ATTACHMENT_TOKENS:
                    pending.append((key, value, is_attachment))
        elif isinstance(content, list) and content and not isinstance(content[0], int):
            pending += [(field, item, is_attachment) for item in content]
    return tokens


def _is_encoded(field: str, text: str) -> bool:
    if len(text) >= _BASE64_BYTES and field not in _TEXT_FIELDS and _BASE64.match(text):
        return True
    return DATA_URL.match(text) is not None


def _text_tokens(text: str) -> int:
    return -(-len(text.encode(errors="replace")) // BYTES_PER_TOKEN)
