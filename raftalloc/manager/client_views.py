"""Give the program a client that keeps its manager's connection open.

The connection refers to its own clients, so those are never collected. The program therefore gets a view:
a shallow copy whose services, and the streams that they return, refer to the anchor.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

from raftalloc.client.stubs.base import Service

if TYPE_CHECKING:
    from raftalloc.client.client import Client


def anchored_view(client: Client, anchor: object) -> Client:
    view = copy.copy(client)
    for name, service in vars(client).items():
        if isinstance(service, Service):
            anchored = copy.copy(service)
            anchored._anchor = anchor
            setattr(view, name, anchored)
    return view
