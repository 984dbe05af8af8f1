"""Count a response's use of hosted tools, whose fees its `usage` leaves out."""

import dataclasses
from typing import Final

from raftalloc.client.throttle.pricing.billable import (
    IMAGE_STAND_IN,
    IMAGES,
    STORAGE_SEARCHES,
    WEB_SEARCHES,
    Counts,
    Details,
    Part,
)
from raftalloc.integrations.llm.hosted_tools import HostedTools, find_image_model
from raftalloc.integrations.llm.payload import JsonObject, as_list, as_object, as_text, first_count

TOOL_FIELDS: Final = frozenset(("output", "tool_usage", "item", "content_block", "candidates"))
"""A response or an event without any of these says nothing about tools."""
IMAGE_TOKENS: Final = 7_024
"""The assumed output for an image whose tokens are not reported."""
QUERIES_MAX: Final = 1_000

_ITEM_UNITS: Final = {
    "web_search_call": WEB_SEARCHES,
    "file_search_call": STORAGE_SEARCHES,
    "image_generation_call": IMAGES,
}
_FREE_CALLS: Final = (
    "apply_patch_call", "computer_call", "custom_tool_call", "function_call", "local_shell_call",
    "mcp_call", "shell_call", "tool_search_call",
)  # fmt: skip


class ToolUse:
    """The hosted tools that one response has used so far. The sweeper's thread may call `add_to`."""

    def __init__(self) -> None:
        self._streamed: dict[str, int] = {}
        self._listed: dict[str, int] = {}
        self._started_searches = 0
        self._queries: set[int] = set()
        self._tool_usage: JsonObject = {}
        self._image_model = ""
        self._has_unpriced_part = False

    def update(self, document: JsonObject) -> None:
        """Read a response or an event."""
        if document.get("type") == "response.output_item.done":
            self._streamed = self._count([document.get("item")], self._streamed)
        if output := as_list(document.get("output")):
            self._listed = self._count(output, {})
        if tools := as_list(document.get("tools")):
            self._image_model = find_image_model(tools) or self._image_model
        if document.get("usage"):  # The counts of an unfinished response are placeholders.
            self._tool_usage = as_object(document.get("tool_usage"))
        block = as_object(document.get("content_block"))
        if block.get("type") == "server_tool_use" and block.get("name") == "web_search":
            self._started_searches += 1
        for candidate in as_list(document.get("candidates")):
            self._read_queries(as_object(candidate))

    def add_to(self, details: Details, offered: HostedTools, *, is_final: bool) -> Details:
        """Return `details` with the searches as units, and the images as a part."""
        has_unpriced_part = self._has_unpriced_part or offered.has_unknown_fee
        units = dict(details.units)
        parts = list(details.parts)
        searches = max(self._calls(WEB_SEARCHES), len(self._queries))
        billable = first_count(as_object(self._tool_usage.get("web_search")), "num_requests")
        if billable is not None:
            has_unpriced_part |= billable < searches  # It leaves out discounted searches.
            searches = billable or searches
        if not is_final:  # Anthropic counts its searches only at the end.
            searches = max(searches, self._started_searches)
        if offered.hides_searches and not (searches or WEB_SEARCHES in units):
            searches = 1
            has_unpriced_part = True
        for unit, count in (
            (WEB_SEARCHES, searches),
            (STORAGE_SEARCHES, self._calls(STORAGE_SEARCHES)),
        ):
            if count > units.get(unit, 0):
                units[unit] = count
        usage = as_object(self._tool_usage.get("image_gen"))
        if not usage.get("output_tokens") and (images := self._calls(IMAGES)):
            usage = {"output_tokens": images * IMAGE_TOKENS}
            has_unpriced_part = True
        if usage.get("input_tokens") or usage.get("output_tokens"):
            model = self._image_model or offered.image_model
            parts.append(part := _image_part(model or IMAGE_STAND_IN, usage))
            has_unpriced_part |= not (model and part.counts.output)
        if not has_unpriced_part and units == details.units and parts == details.parts:
            return details
        has_unpriced_part |= details.has_unpriced_part
        return dataclasses.replace(
            details, units=units, parts=parts, has_unpriced_part=has_unpriced_part
        )

    def _calls(self, unit: str) -> int:
        # A stream may end early, and some final events do not repeat the output.
        return max(self._streamed.get(unit, 0), self._listed.get(unit, 0))

    def _count(self, items: list[object], earlier: dict[str, int]) -> dict[str, int]:
        counts = dict(earlier)
        for item in map(as_object, items):
            kind = as_text(item.get("type"))
            if unit := _ITEM_UNITS.get(kind):
                self._has_unpriced_part |= bool(item.get("svg_usage"))
                action = as_object(item.get("action")).get("type", "search")
                if action == "search" and item.get("status") != "failed":  # Opening a page is free.
                    counts[unit] = counts.get(unit, 0) + 1
            elif kind.endswith("_call") and kind not in _FREE_CALLS:
                self._has_unpriced_part = True
        return counts

    def _read_queries(self, candidate: JsonObject) -> None:
        """Collect Gemini's search queries. It bills each distinct one that is not empty."""
        grounding = as_object(candidate.get("groundingMetadata"))
        lists = [grounding.get("webSearchQueries"), grounding.get("imageSearchQueries")]
        # A search that is followed by a function call has no grounding metadata.
        for part in as_list(as_object(candidate.get("content")).get("parts")):
            call = as_object(as_object(part).get("toolCall"))
            if call.get("toolType") == "GOOGLE_SEARCH_WEB":
                lists.append(as_object(call.get("args")).get("queries"))
        for queries in filter(None, lists):
            for query in map(as_text, as_list(queries)):
                if len(self._queries) >= QUERIES_MAX:
                    self._has_unpriced_part = True
                elif query.strip():
                    self._queries.add(hash(query))


def _image_part(model: str, usage: JsonObject) -> Part:
    def count(group: str, key: str) -> int:
        return first_count(as_object(usage.get(group)), key) or 0

    prompt = first_count(usage, "input_tokens") or 0
    output = first_count(usage, "output_tokens") or 0
    cached = min(first_count(usage, "cached_tokens") or 0, prompt)
    units: dict[str, float] = {
        "input_image_tokens": count("input_tokens_details", "image_tokens"),
        "cache_image_read_tokens": count("cached_tokens_details", "cached_image_tokens"),
        "output_image_tokens": max(output - count("output_tokens_details", "text_tokens"), 0),
    }
    return Part(model, Counts(prompt - cached, output, cached), units, IMAGE_STAND_IN)
