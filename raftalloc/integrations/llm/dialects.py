"""Translate each provider's usage to the fields of OpenAI or Anthropic, and read its other units.

A malformed count is passed on as it is, or as -1, so that the reader marks the bill as an estimate.
"""

from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.llm.payload import JsonObject, as_list, as_object, as_text, first_count

if TYPE_CHECKING:
    from collections.abc import Mapping

SECONDS_MAX: Final = 24 * 3_600
INVOCATION_METRICS: Final = "amazon-bedrock-invocationMetrics"

_BEDROCK_FIELDS: Final = {
    "inputTokens": "input_tokens",
    "outputTokens": "output_tokens",
    "totalTokens": "total_tokens",
    "cacheReadInputTokens": "cache_read_input_tokens",
    "cacheWriteInputTokens": "cache_creation_input_tokens",
    # InvokeModel has only these names. Converse has both.
    "cacheReadInputTokenCount": "cached_tokens",
    "cacheWriteInputTokenCount": "cache_write_tokens",
}
_UNITS: Final = (
    ("prompt_tokens_details", "audio_tokens", "input_audio_tokens"),
    ("prompt_tokens_details", "image_tokens", "input_image_tokens"),
    ("prompt_tokens_details", "video_tokens", "input_video_tokens"),
    ("input_token_details", "audio_tokens", "input_audio_tokens"),
    ("input_tokens_details", "image_tokens", "input_image_tokens"),
    ("input_tokens_details", "video_tokens", "input_video_tokens"),
    ("completion_tokens_details", "audio_tokens", "output_audio_tokens"),
    ("completion_tokens_details", "reasoning_tokens", "output_reasoning_tokens"),
    ("output_tokens_details", "image_tokens", "output_image_tokens"),
    ("output_tokens_details", "reasoning_tokens", "output_reasoning_tokens"),
    ("server_tool_use", "web_search_requests", "web_searches"),
)
_GEMINI_UNITS: Final = {
    "promptTokensDetails": "input_{}_tokens",
    "toolUsePromptTokensDetails": "input_{}_tokens",
    "cacheTokensDetails": "cache_{}_read_tokens",
    "candidatesTokensDetails": "output_{}_tokens",
}
_INTERACTION_UNITS: Final = {
    "input_tokens_by_modality": "input_{}_tokens",
    "tool_use_tokens_by_modality": "input_{}_tokens",
    "cached_tokens_by_modality": "cache_{}_read_tokens",
    "output_tokens_by_modality": "output_{}_tokens",
}
_MODALITIES: Final = {"AUDIO": "audio", "IMAGE": "image", "DOCUMENT": "image", "VIDEO": "video"}


def find_usage(document: JsonObject) -> JsonObject:
    """Return the usage in a response or an event, or an empty object."""
    if usage := as_object(document.get("usage")):
        if "inputTokens" in usage:
            return _from_bedrock(usage, document)
        if "total_input_tokens" in usage:
            return _from_interaction(usage)
        if "billed_units" in usage:  # Cohere
            return as_object(usage["billed_units"])
        if usage.get("type") == "duration":  # a transcription
            return _from_duration(usage.get("seconds"))
        return usage
    if "usageMetadata" in document:
        return _from_gemini(as_object(document["usageMetadata"]))
    if "x_groq" in document:
        return as_object(as_object(document["x_groq"]).get("usage"))
    if "meta" in document:  # Cohere's embeddings
        return as_object(as_object(document["meta"]).get("billed_units"))
    return {}


def usage_in_headers(headers: Mapping[str, str]) -> JsonObject:
    """Return the counts that Bedrock gives for a model whose own response may have none."""
    if "x-amzn-bedrock-input-token-count" not in headers:
        return {}
    usage = {}
    for side in ("input", "output"):
        text = headers.get(f"x-amzn-bedrock-{side}-token-count", "")
        if text.isdecimal() and len(text) < 10:
            usage[f"{side}_tokens"] = int(text)
    return {"output_tokens": 0, **usage} if "input_tokens" in usage else {}


def tier_in_headers(headers: Mapping[str, str]) -> JsonObject:
    """Return the tier that served a call to Bedrock's InvokeModel. Converse has it in the body."""
    return {
        "speed": headers.get("x-amzn-bedrock-performanceconfig-latency"),
        "service_tier": headers.get("x-amzn-bedrock-service-tier"),
    }


def usage_in_metrics(event: JsonObject) -> JsonObject:
    """Return the same counts from the last event of a Bedrock model's own stream."""
    metrics = as_object(event.get(INVOCATION_METRICS))
    counts = {f"{side}Tokens": metrics.get(f"{side}TokenCount") for side in ("input", "output")}
    return counts | {field: metrics[field] for field in _BEDROCK_FIELDS if field in metrics}


def read_units(usage: JsonObject) -> dict[str, float]:
    """Return the usage that may have a price of its own, by its name in genai-prices."""
    units: dict[str, float] = {}
    for group, key, name in _UNITS:
        if group in usage and (count := first_count(as_object(usage[group]), key)):
            units[name] = count
    if isinstance(usage, _Translated):
        units.update(usage.units)
    return units


class _Translated(JsonObject):
    """Usage with further units, which a response cannot imitate."""

    def __init__(self, usage: JsonObject, units: Mapping[str, float]) -> None:
        super().__init__(usage)
        self.units = units


def _from_bedrock(usage: JsonObject, document: JsonObject) -> JsonObject:
    translated = {name: usage.get(field) for field, name in _BEDROCK_FIELDS.items()}
    for entry in map(as_object, as_list(usage.get("cacheDetails"))):
        if entry.get("ttl") == "1h":
            translated["ephemeral_1h_input_tokens"] = entry.get("inputTokens")
    translated["speed"] = as_object(document.get("performanceConfig")).get("latency")
    translated["service_tier"] = as_object(document.get("serviceTier")).get("type")
    return translated


def _from_duration(seconds: object) -> JsonObject:
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        return {}
    units = {"audio_seconds": seconds, "input_audio_seconds": seconds}
    is_valid = 0 < seconds <= SECONDS_MAX
    return _Translated({"input_tokens": 0, "output_tokens": 0}, units) if is_valid else {}


def _from_gemini(usage: JsonObject) -> JsonObject:
    total = usage.get("totalTokenCount")
    if "promptTokenCount" not in usage:  # Vertex AI's early chunks have only the traffic type.
        return {"total_tokens": total} if total else {}
    if "promptTokenDetails" in usage:  # the spelling of embeddings
        usage = {"promptTokensDetails": usage["promptTokenDetails"], **usage}
    units = _count_modalities(usage, _GEMINI_UNITS)
    tier = as_text(usage.get("serviceTier") or usage.get("trafficType"))
    translated = {
        "prompt_tokens": _add(usage, "promptTokenCount", "toolUsePromptTokenCount"),
        "completion_tokens": _add(usage, "candidatesTokenCount", "thoughtsTokenCount"),
        "cached_tokens": usage.get("cachedContentTokenCount"),
        "total_tokens": total,
        "service_tier": tier.lower().removeprefix("on_demand_"),
    }
    return _Translated(translated, units)


def _from_interaction(usage: JsonObject) -> JsonObject:
    """Translate the usage of Gemini's Interactions API."""
    units = _count_modalities(usage, _INTERACTION_UNITS)
    for entry in map(as_object, as_list(usage.get("grounding_tool_count"))):
        if entry.get("type") == "google_search" and (count := first_count(entry, "count")):
            units["web_searches"] += count
    translated = {
        "prompt_tokens": _add(usage, "total_input_tokens", "total_tool_use_tokens"),
        "completion_tokens": _add(usage, "total_output_tokens", "total_thought_tokens"),
        "cached_tokens": usage.get("total_cached_tokens"),
        "total_tokens": usage.get("total_tokens"),
    }
    return _Translated(translated, units)


def _count_modalities(usage: JsonObject, names: Mapping[str, str]) -> Counter[str]:
    units = Counter[str]()
    for field, name in names.items():
        for entry in map(as_object, as_list(usage.get(field))):
            modality = _MODALITIES.get(as_text(entry.get("modality")).upper())
            if modality and (count := first_count(entry, "tokenCount", "tokens")):
                units[name.format(modality)] += count
    return units


def _add(usage: JsonObject, *keys: str) -> int:
    counts = [first_count(usage, key) for key in keys if usage.get(key) is not None]
    return -1 if None in counts else sum(filter(None, counts))
