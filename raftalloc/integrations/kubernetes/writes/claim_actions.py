"""The controller's only write to a ResourceClaim."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftalloc.integrations.kubernetes.apiserver.api import RESOURCE_CLAIMS
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.writes.pod_actions import unless_changed

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.apiserver.api import Api


async def annotate(api: Api, key: str, allocation_id: int) -> None:
    """Name the allocation that holds a claim's GPUs, unless the claim is gone."""
    namespace, _, name = key.partition("/")
    patch = {"metadata": {"annotations": {naming.ALLOCATION_ANNOTATION: str(allocation_id)}}}
    await unless_changed(api.patch(RESOURCE_CLAIMS.path(namespace, name), patch))
