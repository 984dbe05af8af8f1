"""Report the queue label on workloads where it has no effect, because their pods do not inherit it."""

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.scheduling.requester import REMIND_SECONDS

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object
    from raftalloc.integrations.kubernetes.apiserver.events import Recorder

_API_VERSIONS: Final = {
    "Deployment": "apps/v1",
    "StatefulSet": "apps/v1",
    "DaemonSet": "apps/v1",
    "CronJob": "batch/v1",
}
_GATED_NAMESPACES: Final = f"{naming.DOMAIN}gate=enabled"
"""Selects the namespaces in which the chart's admission policy adds the gate."""


class MisplacedLabels:
    """The component that watches the labelled workloads."""

    def __init__(self, api: Api, recorder: Recorder) -> None:
        self._recorder = recorder
        self._gated = Cache(api, Resource("api/v1", "namespaces"), bool, labels=_GATED_NAMESPACES)
        self._caches: list[Cache[Object]] = []
        for kind, version in _API_VERSIONS.items():
            resource = Resource(f"apis/{version}", f"{kind.lower()}s")
            cache = Cache(api, resource, partial(_project, kind), labels=naming.QUEUE_LABEL)
            cache.subscribe(lambda _key, _old, new: self._report(new))
            self._caches.append(cache)

    async def run(self) -> None:
        consequence = "a misplaced queue label may not be reported"
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._gated.run_if_permitted(consequence))
            await self._gated.synced.wait()
            for cache in self._caches:
                tasks.create_task(cache.run_if_permitted(consequence))
            while True:
                await asyncio.sleep(REMIND_SECONDS)
                for cache in self._caches:
                    for reference in cache.items.values():
                        self._report(reference)

    def _report(self, reference: Object | None) -> None:
        if reference is None or reference["namespace"] in self._gated.items:
            return
        remedy = f"add the scheduling gate {naming.GATE} to its pod template"
        if reference["kind"] == "CronJob":
            remedy = "move it to jobTemplate"
        message = f"The label {naming.QUEUE_LABEL} does not queue a {reference['kind']}; {remedy}"
        self._recorder.record(reference, "MissingGate", message, warning=True)


def _project(kind: str, body: Object) -> Object | None:
    """Return a reference to a workload that has the label, unless its pods are queued anyway."""
    metadata = body["metadata"]
    job = body["spec"].get("jobTemplate", {})
    gates = (job or body)["spec"]["template"]["spec"].get("schedulingGates", ())
    is_queued = {"name": naming.GATE} in gates or naming.has_queue_label(job.get("metadata", {}))
    if is_queued or not naming.has_queue_label(metadata):
        return None
    names = {key: metadata[key] for key in ("namespace", "name", "uid")}
    return {"apiVersion": _API_VERSIONS[kind], "kind": kind, **names}
