"""Predict reads from Anthropic's prompt cache, which do not count against its input limit.

A wrong prediction only shifts a charge from admission to settlement. Only hashes are kept.
"""

import hashlib
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.integrations.llm.estimate import content_tokens
from raftalloc.integrations.llm.payload import JsonObject, as_list, as_object
from raftalloc.integrations.llm.recent import Recent

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_TTL_S: Final = 300
LONG_TTL_S: Final = 3_600


class Prediction(NamedTuple):
    """The cached share of a prompt, and the hash and expiry of each prefix that it would cache."""

    cached_share: float = 0.0
    breakpoints: tuple[tuple[str, float], ...] = ()


class PromptCache:
    """Remembers the prefixes that the provider has cached for this client."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._expiries: Recent[float] = Recent()

    def predict(self, model: str, body: JsonObject) -> Prediction:
        blocks = list(_blocks(body))
        if blocks and body.get("cache_control"):  # automatic caching marks the last block
            blocks[-1]["cache_control"] = body["cache_control"]
        if not any(block.get("cache_control") for block in blocks):
            return Prediction()
        now = self._clock()
        digest = hashlib.sha256(model.encode())
        total = known = cached = 0
        breakpoints = []
        for block in blocks:
            # Breakpoints move as a conversation grows, so they are not part of the prefix.
            control = as_object(block.pop("cache_control", None))
            digest.update(ascii(sorted(block.items())).encode())
            prefix = digest.hexdigest()
            total += content_tokens(block)
            if (self._expiries.get(prefix) or now) > now:
                known = total
            if control:
                cached = known
                breakpoints.append((prefix, now + _lifetime(control)))
        return Prediction(cached / max(total, 1), tuple(breakpoints))

    def confirm(self, prediction: Prediction) -> None:
        """Record that the provider read or wrote its cache for a request."""
        for prefix, expiry in prediction.breakpoints:
            self._expiries.put(prefix, expiry)


def cache_lifetime(parts: list[JsonObject]) -> int:
    """Return the most seconds for which the parts of a request ask to be cached, or 0."""
    seconds = 0
    for part in parts:
        if control := part.get("cache_control") or part.get("cachePoint"):
            seconds = max(seconds, _lifetime(as_object(control)))
    return seconds


def _lifetime(control: JsonObject) -> int:
    return LONG_TTL_S if control.get("ttl") == "1h" else _TTL_S


def _blocks(body: JsonObject) -> Iterator[JsonObject]:
    """Yield a copy of each content block, in the order in which the provider caches them."""
    messages = (as_object(each).get("content") for each in as_list(body.get("messages")))
    for content in (body.get("tools"), body.get("system"), *messages):
        if isinstance(content, str):
            yield {"type": "text", "text": content}
        yield from (dict(as_object(block)) for block in as_list(content))
