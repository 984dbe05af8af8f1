"""Convert the usage objects of providers and gateways to disjoint counts.

The format is recognized by its fields, because a gateway's address does not identify it.
"""

from typing import Final

from raftalloc.client.throttle.pricing.billable import Counts, Details, Part
from raftalloc.integrations.llm.dialects import find_usage, read_units
from raftalloc.integrations.llm.endpoints import MODEL_LENGTH_MAX
from raftalloc.integrations.llm.estimate import Tokens
from raftalloc.integrations.llm.known_usage import has_unknown_usage
from raftalloc.integrations.llm.payload import JsonObject, as_list, as_object, as_text, first_count

_FIELDS: Final = {
    "input": ("prompt_tokens", "input_tokens"),
    "output": ("completion_tokens", "output_tokens"),
    "total": ("total_tokens", "totalTokens"),
    "cache_read": ("cached_tokens", "cache_read_input_tokens", "prompt_cache_hit_tokens"),
    "cache_write": ("cache_write_tokens", "cache_creation_input_tokens", "cache_creation_tokens"),
    "cache_write_1h": ("ephemeral_1h_input_tokens",),  # part of `cache_write`
}
_NAMES: Final = {field: name for name, fields in _FIELDS.items() for field in fields}
# Anthropic leaves these iterations out of the top-level counts.
_EXTRA_ITERATIONS: Final = ("compaction", "advisor_message")
_STANDARD_TIERS: Final = (
    "auto", "default", "on_demand", "standard", "standard_only", "traffic_type_unspecified",
    "unspecified",
)  # fmt: skip
_TIER_LENGTH_MAX: Final = 64
_STANDARD_REGIONS: Final = (None, "", "global", "not_available")


class ReportedUsage:
    """The usage that one response has reported so far."""

    def __init__(self) -> None:
        self.details = Details()
        self._counts: dict[str, int] = {}
        self._input_includes_cache = False
        self._is_malformed = False

    def __bool__(self) -> bool:
        # Some gateways fill in zeros when they have no counts.
        return any(self._counts.values()) or bool(self.details.units or self.details.parts)

    @property
    def has_output(self) -> bool:
        return bool(self._counts.get("output"))

    @property
    def used_cache(self) -> bool:
        return bool(self._counts.get("cache_read") or self._counts.get("cache_write"))

    def update(self, document: JsonObject) -> bool:
        """Read a response or an event, and return whether it had usage. A stream's counts are cumulative."""
        details = self.details
        if model := document.get("model") or document.get("modelVersion"):
            details.model = as_text(model)[:MODEL_LENGTH_MAX]
        usage = find_usage(document)
        if not usage:
            return False
        self._input_includes_cache |= "prompt_tokens" in usage or "input_tokens_details" in usage
        prompt = as_object(usage.get("prompt_tokens_details") or usage.get("input_tokens_details"))
        writes = prompt.get("cache_creation_token_details") or prompt.get(
            "cache_write_tokens_details"
        )
        counts = self._read(usage, prompt, as_object(writes))
        parts = self._read_iterations(usage) if "iterations" in usage else []
        # Gemini's early counts are provisional, and Anthropic's include an iteration that is later listed apart.
        may_fall = bool(parts) or "usageMetadata" in document
        for name, earlier in self._counts.items():
            counts[name] = (
                counts.get(name, earlier) if may_fall else max(earlier, counts.get(name, 0))
            )
        # Replaced as a whole, because the sweeper thread may be reading them.
        self._counts = counts
        details.parts = parts or details.parts
        details.units = details.units | read_units(usage)
        details.usage = usage
        details.tier = find_tier(usage) or find_tier(document) or details.tier
        is_regional = usage.get("inference_geo") not in _STANDARD_REGIONS
        details.has_unpriced_part |= is_regional or has_unknown_usage(document)
        return True

    def _read_iterations(self, usage: JsonObject) -> list[Part]:
        parts = []
        for iteration in map(as_object, as_list(usage.get("iterations"))):
            kind = iteration.get("type")
            if kind in _EXTRA_ITERATIONS:
                counts = self._read(iteration)
                model = "" if kind == "compaction" else as_text(iteration.get("model")) or kind
                part = _split(counts.get("input", 0), counts.get("output", 0), counts)
                parts.append(Part(model[:MODEL_LENGTH_MAX], part, {}))
            elif kind != "message":  # such as a fallback to another model
                self.details.has_unpriced_part = True
            if kind == "fallback_message":  # A stream's first event names the model that declined.
                model = as_text(iteration.get("model"))[:MODEL_LENGTH_MAX]
                self.details.model = model or self.details.model
        return parts

    def resolve(self, fallback: Tokens, *, is_final: bool) -> tuple[Counts, bool]:
        """Return the main counts, and whether they are exact: none is missing, malformed or provisional."""
        counts = self._counts if self else {}
        prompt = counts.get("input")
        output = counts.get("output")
        total = counts.get("total")
        read = counts.get("cache_read", 0)
        written = counts.get("cache_write", 0)
        is_exact = is_final and not self._is_malformed
        if output is None and not fallback.output:  # an embedding
            output = 0
        if prompt is None and total and output is not None and total > output:
            prompt = max(total - output - read - written, 0)
        elif prompt is None and total and output is None:  # Only the split is estimated.
            prompt = max(min(fallback.input, total), total - fallback.output)
            prompt = max(prompt - read - written, 0)
            is_exact = False
        elif prompt is None:
            prompt = max(fallback.input - read - written, 0)
            is_exact = False
            total = None
        elif self._input_includes_cache:
            if read + written > prompt:  # An impossible count earns no discount.
                counts = {}
                read = 0
                written = 0
                is_exact = False
            prompt -= read + written
        if total and (rest := total - prompt - read - written) >= (output or 0):
            output = rest  # Gemini and xAI report thinking only in the total.
        if output is None or not is_final or (self._is_malformed and output <= 1):
            # Anthropic's first event reports one output token, whatever follows.
            output = max(output or 0, fallback.output)
            is_exact = False
        return _split(prompt, output, counts), is_exact

    def _read(self, usage: JsonObject, *details: JsonObject) -> dict[str, int]:
        sources = (usage, as_object(usage.get("cache_creation")), *details)
        counts: dict[str, int] = {}
        for source in sources:
            for field, value in source.items():
                if value is None or (name := _NAMES.get(field)) is None:
                    continue
                if (count := first_count(source, field)) is None:
                    self._is_malformed = True
                elif count >= counts.get(name, 0):
                    counts[name] = count
        return counts


def find_tier(source: JsonObject) -> tuple[str, str] | None:
    """Return the service tier in a request, a response or its usage, unless it is the standard one."""
    for key in ("speed", "service_tier"):
        if (tier := source.get(key)) and isinstance(tier, str) and tier not in _STANDARD_TIERS:
            return key, tier[:_TIER_LENGTH_MAX]
    return None


def _split(prompt: int, output: int, counts: dict[str, int]) -> Counts:
    written = counts.get("cache_write", 0)
    written_1h = min(written, counts.get("cache_write_1h", 0))
    return Counts(prompt, output, counts.get("cache_read", 0), written - written_1h, written_1h)
