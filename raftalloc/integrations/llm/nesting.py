"""Bill a request once if it passes through two wrappers for the same limit and caller.

The outer wrapper cannot know of the inner one, so it takes a permit and offers it with the request. The inner
wrapper takes that over for the first attempt, and gets its own permit for each retry.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    import httpx2

    from raftalloc.integrations.llm.call import Exchange

_EXTENSION: Final = "raftalloc_offers"
"""A request's extensions, unlike its identity, survive a transport that copies it.

This one holds only numbers, because a hook may serialize the extensions.
"""
_open_offers: Final[dict[int, Offer]] = {}
_numbers: Final = count()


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
        number = next(_numbers)
        request.extensions = {**extensions, _EXTENSION: (*extensions.get(_EXTENSION, ()), number)}
        _open_offers[number] = self
        try:
            yield
        finally:
            del _open_offers[number]
            request.extensions = extensions


def take_offer(request: httpx2.Request, wrapper: object, caller: object) -> Exchange | None:
    """Take over the call for which an outer wrapper has this caller's permit, if there is one."""
    for offer in filter(None, map(_open_offers.get, request.extensions.get(_EXTENSION, ()))):
        # A program may send one request object from several threads.
        if offer.caller == caller and offer.wrapper is not wrapper and not offer.is_taken:
            offer.is_taken = True
            return offer.exchange
    return None
