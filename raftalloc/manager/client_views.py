"""Give the program a client that keeps its manager's connection open.

The connection refers to its own clients, so those are never collected. The program therefore gets a view, whose
services and their streams refer to the anchor. Each service shares its attributes with the original, so a
method that the program patches is also the one that the manager calls.
"""

import copy
from typing import TYPE_CHECKING

from raftalloc.client.stubs.base import Service

if TYPE_CHECKING:
    from raftalloc.client.client import Client


def anchored_view(client: Client, anchor: object) -> Client:
    view = copy.copy(client)
    for name, service in vars(client).items():
        if isinstance(service, Service):
            anchored = object.__new__(type(service))
            anchored.__dict__ = service.__dict__
            anchored._anchor = anchor
            setattr(view, name, anchored)
    return view
