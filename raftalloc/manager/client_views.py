"""Give the program a client that keeps its manager's connection open.

The connection refers to its own clients, so those are never collected. The program therefore gets a view,
whose services share the state of the real ones. Each service and each of its streams refers to the anchor.
"""

from __future__ import annotations

import copy
import functools
import inspect
import weakref
from typing import TYPE_CHECKING, Any, Final

from raftalloc.client.stubs.base import Service

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.client import Client

_STREAM_ANCHORS: Final[weakref.WeakKeyDictionary[object, object]] = weakref.WeakKeyDictionary()


def anchored_view(client: Client, anchor: object) -> Client:
    view = copy.copy(client)
    for name, service in vars(client).items():
        if isinstance(service, Service):
            service_type: type = type(service)
            service_view = object.__new__(_view_type(service_type))
            service_view.__dict__ = service.__dict__
            service_view._anchor = anchor
            setattr(view, name, service_view)
    return view


@functools.cache
def _view_type(service_type: type[Service]) -> type[Any]:
    # The result of an `async def` refers to its service, and so to the anchor. That of a plain one may not.
    methods = {
        name: _anchoring_streams(service_type, name)
        for name, method in inspect.getmembers(service_type, inspect.isfunction)
        if not (name.startswith("_") or _is_async(method))
    }
    return type(service_type.__name__, (service_type,), {"__slots__": ("_anchor",), **methods})


def _is_async(method: object) -> bool:
    return inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method)


def _anchoring_streams(service_type: type[Service], name: str) -> Callable[..., object]:
    @functools.wraps(getattr(service_type, name))
    def call(self: Any, /, *args: Any, **kwargs: Any) -> object:
        result = getattr(service_type, name)(self, *args, **kwargs)
        if inspect.isasyncgen(result):
            _STREAM_ANCHORS[result] = self._anchor
        return result

    return call
