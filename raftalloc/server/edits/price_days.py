"""Let a bare date name a price that is stored at midnight UTC, as the dates of files are."""

from typing import TYPE_CHECKING, Any

from raftalloc.api.v1.analytics_pb2 import PricePatch, TokenRate
from raftalloc.client.model.prices import Price, price_key
from raftalloc.core import work
from raftalloc.server.edits.price_merge import is_imported, related_keys

if TYPE_CHECKING:
    from collections.abc import Sequence


def match_stored_dates(
    patch: PricePatch, stored: Sequence[Price], utc_ms: int
) -> tuple[PricePatch, list[int]]:
    """Return a copy of the patch with the dates that the list has for its day, and those dates.

    A stored price keeps its instant, so that the file which set it still names the same entry.
    """
    start_ms = patch.day_start_ms
    matched = PricePatch.FromString(patch.SerializeToString())
    at_utc = [each for each in work.counted(stored, 2) if each.effective_ms == utc_ms != start_ms]
    own_keys = set(map(price_key, at_utc))
    overriding_keys = {key for each in at_utc for key in related_keys(each)}
    start_keys = {price_key(each) for each in stored if each.effective_ms == start_ms}
    instants = set()
    fields: list[tuple[Any, set[tuple[str, ...]]]] = [
        (matched.rates, overriding_keys),
        (matched.token_rates, overriding_keys),
        (matched.deleted_rates, own_keys),
        (matched.deleted_token_rates, own_keys),
    ]
    for prices, utc_keys in fields:
        for price in [each for each in work.counted(prices, 4) if each.effective_ms == start_ms]:
            if price_key(price) in utc_keys:
                if price_key(price) in start_keys:  # The name has a price at both instants.
                    prices.append(price)
                    instants.add(start_ms)
                price.effective_ms = utc_ms
            instants.add(price.effective_ms)
    if matched.imported.effective_ms == start_ms:
        limits = {
            each.provider for each in at_utc if isinstance(each, TokenRate) and is_imported(each)
        }
        if matched.imported.limit in limits:
            matched.imported.effective_ms = utc_ms
        instants.add(matched.imported.effective_ms)
    return matched, sorted(instants)
