"""Bill a request once if it passes through two wrappers for the same limit and caller.

The outer wrapper cannot know of the inner one, so it takes a permit and offers it with the request. The inner
wrapper takes that over for the first attempt, and gets its own permit for each retry.

The offer is a key in the request's extensions, which survive a transport that copies or serializes them.
A hook may pass them to a call of its own, so the offer is open only while the request is in the transport.
"""

import contextlib
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Final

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
        if is_open and is_for_us:
            offer.is_taken = True
            return offer.exchange
    return None
