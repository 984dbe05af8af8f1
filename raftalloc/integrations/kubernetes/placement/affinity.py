"""Builds the node affinity with which a pod is ungated.

Nodes are named by field, because a hostname label need not be the name or be unique.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.bindings import UNPLACED
from raftalloc.core.model.pools import POOL_ATTRIBUTE
from raftalloc.integrations.kubernetes.model import membership, naming
from raftalloc.integrations.kubernetes.model.placement_rules import PREFERRED, REQUIRED
from raftalloc.integrations.kubernetes.scheduling.demand import requirements

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.apiserver.api import Object
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.placement.restrictions import Restrictions
    from raftalloc.integrations.kubernetes.scheduling.view import View

BINDING_SECONDS: Final = 30.0
"""How long an ungated pod counts against the shared nodes that it may bind to."""
_RETRY_SECONDS: Final = 0.05
_LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?", re.ASCII)


class AffinityBuilder:
    """Prefers raftalloc's choice, and excludes the nodes that its policy forbids.

    kube-scheduler does not see other clients or reservations. A node that has any is therefore open
    only to as many unbound pods as would fit there together.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._offers: dict[str, tuple[Pod, list[str], asyncio.TimerHandle]] = {}
        self._offered: dict[str, Counter[str]] = {}
        view.pods.subscribe(self._on_pod)

    def _on_pod(self, _key: str, old: Pod | None, new: Pod | None) -> None:
        if old and (new is None or new.node or new.unschedulable):
            self._withdraw(old.uid)

    async def build(self, pod: Pod, allocation: Allocation, barred: Collection[str]) -> Object:
        """Return the fields of `nodeAffinity` to replace. `barred` names more nodes to exclude."""
        spec = requirements(pod)
        required: Object = _names("In", [allocation.node_id])
        preferred: list[Object] = []
        if not self._view.pins:
            restrictions, excluded = await self._find_excluded(pod, allocation)
            required = self._exclude(pod, excluded.union(barred), restrictions.closed_pools)
            preferred = self._prefer(pod, allocation, restrictions)
        if group := naming.parse_agent(pod.group):
            preferred.append(membership.build_term(pod.uid, group.name, allocation.id))
        affinity: Object = {PREFERRED: [*spec.preferred_terms, *preferred]} if preferred else {}
        if required:
            terms = [
                term and term | {key: [*term.get(key, ()), *more] for key, more in required.items()}
                for term in spec.affinity_terms
            ]
            affinity[REQUIRED] = {"nodeSelectorTerms": terms or [required]}
        return affinity

    def _prefer(self, pod: Pod, allocation: Allocation, restrictions: Restrictions) -> list[Object]:
        spec = requirements(pod)
        node = allocation.node_id
        ranks_nodes = spec.has_preferences or self._view.services.selects(
            pod.namespace, spec.labels
        )
        if node != UNPLACED and (allocation.reservation_id or not ranks_nodes):
            term = _names("In", [node])
        else:
            own = {each.node_id for each in self._view.allocations.of(allocation.agent_id)}
            term = _names("NotIn", restrictions.avoided - own - {node})
        return [{"weight": 100, "preference": term}] if term else []

    def _exclude(self, pod: Pod, names: Iterable[str], pools: list[str]) -> Object:
        pools = list(filter(_LABEL_VALUE.fullmatch, pools))
        known = filter(None, map(self._view.nodes.items.get, names))
        nodes = (node for node in known if node.labels.get(POOL_ATTRIBUTE) not in pools)
        selector = requirements(pod).selector
        term = _names("NotIn", [node.name for node in nodes if selector.matches(node.labels)])
        if pools:
            term["matchExpressions"] = [
                {"key": POOL_ATTRIBUTE, "operator": "NotIn", "values": pools}
            ]
        return term

    async def _find_excluded(
        self, pod: Pod, allocation: Allocation
    ) -> tuple[Restrictions, set[str]]:
        """An exclusion is final, so wait while it depends on where other pods will bind."""
        amounts = Counter(pod.node_resources)
        nodes = self._view.nodes.items
        self._withdraw(pod.uid)
        while True:
            found = await self._view.restrictions.read(pod.namespace, allocation.ends_ms)
            own = (self._view.allocations.get(allocation.id) or allocation).node_id
            shared = {
                name
                for name in found.room.keys() & nodes.keys()
                if found.permits(name, amounts)
                and requirements(pod).selector.matches(nodes[name].labels)
            }
            is_contended = not all(
                found.permits(name, self._offered[name] + amounts)
                for name in shared & self._offered.keys()
            )
            if not is_contended:
                self._offer(pod, list(shared))
                if (
                    allocation.reservation_id
                    or own not in found.room
                    or not self._awaits_rebind(own)
                ):
                    shared.add(own)  # Otherwise another pod has just taken its place there.
                return found, (found.closed | found.room.keys()) - shared
            await asyncio.sleep(_RETRY_SECONDS)

    def _awaits_rebind(self, node: str) -> bool:
        pods = (pod for pod in self._view.occupancy.on(node) if not pod.is_deleting)
        pairs = ((pod, self._view.allocations.get(pod.allocation_id)) for pod in pods)
        return any(each and pod.owns(each) and each.node_id != node for pod, each in pairs)

    def _offer(self, pod: Pod, nodes: list[str]) -> None:
        if nodes:
            timer = asyncio.get_running_loop().call_later(BINDING_SECONDS, self._withdraw, pod.uid)
            self._offers[pod.uid], amounts = (pod, nodes, timer), pod.node_resources
            for name in nodes:
                self._offered.setdefault(name, Counter()).update(amounts)

    def _withdraw(self, uid: str) -> None:
        if uid in self._offers:
            pod, nodes, timer = self._offers.pop(uid)
            timer.cancel()
            amounts = Counter(pod.node_resources)
            for name in nodes:
                self._offered[name] -= amounts
                if not self._offered[name]:
                    del self._offered[name]


def _names(operator: str, nodes: Iterable[str]) -> Object:
    """Return a term on node names, or {} for none. A field requirement takes only one value."""
    fields = [{"key": "metadata.name", "operator": operator, "values": [n]} for n in sorted(nodes)]
    return {"matchFields": fields} if fields else {}
