"""The differences between the usage that a ResourceQuota counts and that raftalloc charges.

`sync` adds these *margins* to the limits that it copies, so that the copy does not turn away a pod
that the original limit allows.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING

from raftalloc.integrations.kubernetes.quotas.mapping import ALLOCATIONS

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.caches.view import View


@dataclass(slots=True)
class Margins:
    """One namespace's differences, by kind.

    Attributes:
        rounding: The bytes that only raftalloc charges, because it rounds each pod up to a MiB.
        gated: The amounts of gated pods, which only Kubernetes counts.
    """

    rounding: Counter[str] = field(default_factory=Counter)
    gated: Counter[str] = field(default_factory=Counter)


async def measure_margins(view: View) -> defaultdict[str, Margins]:
    """Return the margins by namespace.

    `rounding` includes the pods that queued Jobs will create. `gated` includes them only for a Job
    that has victims, because it must create its pods before those leave.
    """
    await view.synced()
    margins: defaultdict[str, Margins] = defaultdict(Margins)
    pods = [pod for pod in view.pods.items.values() if pod.is_managed and not pod.has_succeeded]
    # `all_expected` counts each Job at its full size, so leave out the existing pods of Jobs.
    pods_outside_jobs = ((pod, 1) for pod in pods if not view.jobs.owner_of(pod))
    for pod, count in chain(pods_outside_jobs, view.jobs.all_expected()):
        for kind, added in zip(("memory", "disk"), pod.rounding, strict=True):
            margins[pod.namespace].rounding[kind] += count * added
    gated = [pod for pod in pods if pod.gated]
    created = Counter(pod.owner for pod in gated)
    for pod, count in view.jobs.all_expected():
        if view.allocations.victims_of(pod.group):
            gated += [pod] * (count - created[pod.uid])
    for pod in gated:
        margins[pod.namespace].gated.update({**pod.resources, ALLOCATIONS: 1})
    return margins
