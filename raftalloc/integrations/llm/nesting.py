"""Bill a request once if it passes through two wrappers for the same limit and caller.

The outer wrapper cannot know of the inner one, so it takes a permit and offers it with the request. The inner
wrapper takes that over for the first attempt, and gets its own permit for each retry.

The offer is a key in the request's extensions, which survive a transport that copies or serializes them.
A hook or transport may also pass them to a call of its own, which must not take the permit.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.llm.endpoints import PROMPT_FIELDS
from raftalloc.integrations.llm.payload import parse_object

if TYPE_CHECKING:
    from collections.abc import Iterator

    import httpx2

    from raftalloc.integrations.llm.call import Exchange
    from raftalloc.integrations.llm.raised import Attempt

_open_offers: Final[dict[str, Offer]] = {}
_numbers: Final = count()


@dataclass(slots=True)
class Offer:
    """An exchange that `wrapper` has begun for a `caller_key`, which is None if it took no permit."""

    wrapper: object
    caller: object
    exchange: Exchange
    attempt: Attempt
    is_taken: bool = False

    @contextlib.contextmanager
    def attached(self) -> Iterator[Offer]:
        request = self.attempt.request
        key = f"raftalloc_offer_{next(_numbers)}"
        request.extensions[key] = True
        _open_offers[key] = self
        try:
            yield self
        finally:
            del _open_offers[key]
            request.extensions.pop(key, None)


def take_offer(request: httpx2.Request, wrapper: object, caller: object) -> Exchange | None:
    """Take over the call for which an outer wrapper has this caller's permit, if there is one."""
    # A program may send one request object from several threads.
    for offer in filter(None, map(_open_offers.get, list(request.extensions))):
        is_open = offer.attempt.is_in_transport and not offer.is_taken
        is_for_us = offer.caller == caller and offer.wrapper is not wrapper
        if is_open and is_for_us and _is_same_call(request, offer.attempt.request):
            offer.is_taken = True
            return offer.exchange
    return None


def _is_same_call(request: httpx2.Request, original: httpx2.Request) -> bool:
    """Check for the original or a copy, to which a transport may have given another URL or other options."""
    try:
        if request.content == original.content:
            return True
    except RuntimeError:  # RequestNotRead: a streamed upload, which must not be buffered
        return request.headers.get("content-length") == original.headers.get("content-length")
    body = parse_object(request.content)
    original_body = parse_object(original.content)
    has_prompt = any(field in body for field in PROMPT_FIELDS)
    return has_prompt and all(
        body.get(field) == original_body.get(field) for field in ("model", *PROMPT_FIELDS)
    )
