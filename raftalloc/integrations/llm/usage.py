"""Convert the `usage` objects of providers and gateways to disjoint counts.

The format is recognized by its fields, because a gateway's address does not identify it.
"""

from __future__ import annotations

from typing import Final

from raftalloc import TokenUsage
from raftalloc.integrations.llm.estimate import Tokens
from raftalloc.integrations.llm.payload import JsonObject, as_list, as_object, first_count

_FIELDS: Final = {
    "input": ("prompt_tokens", "input_tokens"),
    "output": ("completion_tokens", "output_tokens"),
    "total": ("total_tokens",),
    "cache_read": ("cached_tokens", "cache_read_input_tokens", "prompt_cache_hit_tokens"),
    "cache_write": ("cache_write_tokens", "cache_creation_input_tokens", "cache_creation_tokens"),
    "cache_write_1h": ("ephemeral_1h_input_tokens",),  # part of `cache_write`
}
_NAMES: Final = {field: name for name, fields in _FIELDS.items() for field in fields}
# Anthropic leaves these iterations out of the top-level counts.
_EXTRA_ITERATIONS: Final = ("compaction", "advisor_message")
# These are billed at prices other than those of the requested model's tokens.
_OTHER_MODEL_ITERATIONS: Final = ("advisor_message", "fallback_message")
_OTHER_TIERS: Final = ("flex", "priority", "fast")
_SURCHARGES: Final = ("audio_tokens", "ttl_12h_tokens", "web_search_requests")


class ReportedUsage:
    """The usage that one response has reported so far.

    Attributes:
        has_other_prices: Whether the model's token prices do not give the exact bill.
    """

    def __init__(self) -> None:
        self.has_other_prices = False
        self._counts: dict[str, int] = {}
        self._input_includes_cache = False
        self._is_malformed = False

    def __bool__(self) -> bool:
        # Some gateways fill in zeros when they have no counts.
        return any(self._counts.values())

    @property
    def used_cache(self) -> bool:
        return bool(self._counts.get("cache_read") or self._counts.get("cache_write"))

    def update(self, document: JsonObject) -> None:
        """Read the usage in a response or an event. Counts in a stream are cumulative."""
        usage = as_object(document.get("usage"))
        if not usage:
            return
        self._input_includes_cache |= "prompt_tokens" in usage or "input_tokens_details" in usage
        details = as_object(usage.get("prompt_tokens_details") or usage.get("input_tokens_details"))
        counts = self._read(usage, details, as_object(details.get("cache_creation_token_details")))
        for iteration in map(as_object, as_list(usage.get("iterations"))):
            self.has_other_prices |= iteration.get("type") in _OTHER_MODEL_ITERATIONS
            if iteration.get("type") in _EXTRA_ITERATIONS:
                for name, count in self._read(iteration).items():
                    counts[f"extra_{name}"] = counts.get(f"extra_{name}", 0) + count
        for name, earlier in self._counts.items():
            counts[name] = max(earlier, counts.get(name, 0))
        # Replaced as a whole, because the sweeper thread may be reading it.
        self._counts = counts
        tiers = (document.get("service_tier"), usage.get("service_tier"), usage.get("speed"))
        self.has_other_prices |= any(map(_OTHER_TIERS.__contains__, tiers))
        for part in (*usage.values(), *details.values()):
            self.has_other_prices |= isinstance(part, dict) and any(map(part.get, _SURCHARGES))

    def resolve(self, fallback: Tokens, *, is_final: bool) -> TokenUsage:
        """Return the usage. Missing, malformed and provisional counts make it an estimate."""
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
        elif prompt is None:
            prompt = max(fallback.input - read - written, 0)
            is_exact = False
            total = None
        elif self._input_includes_cache:
            if read + written > prompt:  # An impossible count earns no discount.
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
        written += counts.get("extra_cache_write", 0)
        written_1h = counts.get("cache_write_1h", 0) + counts.get("extra_cache_write_1h", 0)
        return TokenUsage(
            input=prompt + counts.get("extra_input", 0),
            output=output + counts.get("extra_output", 0),
            cache_read=read + counts.get("extra_cache_read", 0),
            cache_write=max(written - written_1h, 0),
            cache_write_1h=min(written, written_1h),
            estimated=not is_exact or self.has_other_prices,
        )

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
