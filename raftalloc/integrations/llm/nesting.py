"""Bill a request once if it passes through two wrappers for the same limit and caller.

The outer wrapper cannot know of the inner one, so it takes a permit and offers it with the request. The inner
wrapper takes that over for the first attempt, and gets its own permit for each retry.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    import httpx2

    from raftalloc.integrations.llm.call import Exchange

_EXTENSION: Final = "raftalloc_offers"
"""A request's extensions, unlike its identity, survive a transport that copies it."""


@dataclass(slots=True)
class Offer:
    """An exchange that `wrapper` has begun for a `caller_key`, which is None if it took no permit."""

    wrapper: object
    caller: object
    exchange: Exchange
    is_taken: bool = False

    @contextlib.contextmanager
    def attached_to(self, request: httpx2.Request) -> Iterator[None]:
        extensions = request.extensions
        request.extensions = {**extensions, _EXTENSION: (*extensions.get(_EXTENSION, ()), self)}
        try:
            yield
        finally:
            request.extensions = extensions


def take_offer(request: httpx2.Request, wrapper: object, caller: object) -> Exchange | None:
    """Take over the call for which an outer wrapper has this caller's permit, if there is one."""
    offers: tuple[Offer, ...] = request.extensions.get(_EXTENSION, ())
    for offer in offers:
        # A program may send one request object from several threads.
        if offer.caller == caller and offer.wrapper is not wrapper and not offer.is_taken:
            offer.is_taken = True
            return offer.exchange
    return None
