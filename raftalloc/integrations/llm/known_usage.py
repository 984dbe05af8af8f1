"""The usage fields that the bill accounts for. Any other count may be billed, so it makes an estimate.

A field is listed if it is priced, is a share of a priced count at the same price, or is not billed.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.integrations.llm.payload import as_list, as_object

if TYPE_CHECKING:
    from raftalloc.integrations.llm.outline import Shape
    from raftalloc.integrations.llm.payload import JsonObject


def _fields(names: str) -> dict[str, None]:
    return dict.fromkeys(names.split())


_CACHE: Final = _fields("""
    cached_tokens cache_read_input_tokens prompt_cache_hit_tokens prompt_cache_miss_tokens
    cache_write_tokens cache_creation_input_tokens cache_creation_tokens
""")
_LIFETIMES: Final = _fields("ephemeral_5m_input_tokens ephemeral_1h_input_tokens ttl_30m_tokens")
_INPUT: Final[Shape] = {
    **_CACHE,
    **_fields("text_tokens image_tokens video_tokens"),
    "cache_creation_token_details": _LIFETIMES,
    "cache_write_tokens_details": _LIFETIMES,
}
_OUTPUT: Final = _fields("""
    text_tokens reasoning_tokens thinking_tokens accepted_prediction_tokens rejected_prediction_tokens
""")
_TOTALS: Final[Shape] = {
    **_CACHE,
    **_fields("prompt_tokens completion_tokens input_tokens output_tokens total_tokens"),
    "cache_creation": _LIFETIMES,
}
_COUNTS: Final[Shape] = {
    **_TOTALS,
    "prompt_tokens_details": {**_INPUT, "audio_tokens": None},
    "input_token_details": _fields("text_tokens audio_tokens"),
    "input_tokens_details": _INPUT,
    "completion_tokens_details": {**_OUTPUT, "audio_tokens": None},
    "output_tokens_details": {**_OUTPUT, "image_tokens": None},
}
_COSTS: Final = _fields("cost cost_details cost_in_usd_ticks estimated_cost pydantic_ai_gateway")
_USAGE: Final[Shape] = {
    **_COUNTS,
    **_COSTS,
    **_fields("seconds"),  # transcriptions
    **_fields("queue_time prompt_time completion_time total_time"),  # Groq
    **_fields("latency_checkpoint"),  # Azure
    **_fields("num_cached_tokens"),  # Mistral; genai-prices bills them as input
    **_fields("""
        inputTokens outputTokens totalTokens cacheDetails cacheReadInputTokens
        cacheReadInputTokenCount cacheWriteInputTokens cacheWriteInputTokenCount
    """),  # Bedrock
    **_fields("""
        total_input_tokens total_cached_tokens total_tool_use_tokens total_output_tokens
        total_thought_tokens initial_input_tokens grounding_tool_count input_tokens_by_modality
        cached_tokens_by_modality tool_use_tokens_by_modality output_tokens_by_modality
        raw_prompt_token model_invocation_token_counts non_grounding_model_invocation_token_counts
    """),  # Gemini's Interactions API
    "iterations": {**_TOTALS, "output_tokens_details": _OUTPUT},
    "server_tool_use": _fields("web_search_requests web_fetch_requests tool_search_requests"),
    "billed_units": _COUNTS,  # Cohere
    "tokens": None,  # Cohere's counts, including those that it does not bill
}
_GEMINI_USAGE: Final = _COSTS | _fields("""
    promptTokenCount cachedContentTokenCount toolUsePromptTokenCount candidatesTokenCount
    thoughtsTokenCount totalTokenCount promptTokensDetails promptTokenDetails cacheTokensDetails
    toolUsePromptTokensDetails candidatesTokensDetails
""")
_TOOL_USAGE: Final[Shape] = {
    "image_gen": {
        **_fields("input_tokens output_tokens total_tokens cached_tokens cached_tokens_details"),
        "input_tokens_details": _fields("text_tokens image_tokens"),
        "output_tokens_details": _fields("text_tokens image_tokens"),
    },
    "web_search": _fields("num_requests"),
}


def has_unknown_usage(document: JsonObject) -> bool:
    """Check a response or an event for a count that is not zero, and that the bill would miss."""
    pending: list[tuple[object, Shape]] = [(document.get("usage"), _USAGE)]
    for field, known in ("usageMetadata", _GEMINI_USAGE), ("tool_usage", _TOOL_USAGE):
        if field in document:
            pending.append((document[field], known))
    for field, key in ("x_groq", "usage"), ("meta", "billed_units"):
        if isinstance(wrapper := document.get(field), dict):
            pending.append((wrapper.get(key), _USAGE))
    usage = as_object(document.get("usage"))
    if not usage.get("total_output_tokens"):  # Gemini can leave the output out of its totals.
        invocations = map(as_object, as_list(usage.get("model_invocation_token_counts")))
        pending += [(each.get("candidates_tokens_details"), {}) for each in invocations]
    while pending:
        value, shape = pending.pop()
        if isinstance(value, dict):
            for field, member in value.items():
                if member and (inner := shape.get(field, {})) is not None:
                    pending.append((member, inner))
        elif isinstance(value, list):
            pending += [(item, shape) for item in value]
        elif value and type(value) in (int, float):
            return True
    return False
