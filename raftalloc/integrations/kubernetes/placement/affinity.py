"""Build the node affinity with which a pod is ungated.

kube-scheduler chooses the node, so the affinity carries raftalloc's decision to it: a preferred term
for the granted node, and a required term that excludes the nodes that raftalloc's policy forbids.

kube-scheduler does not see other clients or reservations, which limit some nodes. Invariant: a limited
node is *offered* only to as many unbound pods as would fit there together. If it has 4 cores left, a
3-core pod is offered it. A second such pod is not ungated until the first has bound, and the node is
then offered to it or excluded, depending on where the first one went.

Nodes are named by field, because a hostname label need not be the name or be unique.
"""

import asyncio
import re
from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.model import membership, naming
from raftalloc.integrations.kubernetes.model.placement_rules import PREFERRED, REQUIRED
from raftalloc.integrations.kubernetes.placement.demand import requirements

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.apiserver.api import Object
    from raftalloc.integrations.kubernetes.caches.restrictions import Restrictions
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod

ASSIGNMENT_SECONDS: Final = 30.0
"""How long an ungated pod counts against the limited nodes that it may bind to."""
_RETRY_SECONDS: Final = 0.05
_LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?", re.ASCII)
"""What Kubernetes accepts as a label value. The nodes of any other pool are excluded by name."""


class _Offer(NamedTuple):
    """The limited nodes that an ungated pod may bind to, until the timer withdraws them."""

    pod: Pod
    nodes: list[str]
    timer: asyncio.TimerHandle


class AffinityBuilder:
    """Builds affinities, and tracks the offers of limited nodes to unbound pods."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._offers: dict[str, _Offer] = {}
        """By pod UID."""
        self._offered: dict[str, Counter[str]] = {}
        """The total amounts of the offers, by node."""
        view.pods.subscribe(self._on_pod)

    def _on_pod(self, _key: str, old: Pod | None, new: Pod | None) -> None:
        """Withdraw a pod's offer once it is deleted, bound or found unschedulable."""
        if old and (new is None or new.node or new.unschedulable):
            self._withdraw(old.uid)

    async def build(self, pod: Pod, allocation: Allocation, barred: Collection[str]) -> Object:
        """Return the fields of `nodeAffinity` to replace. `barred` names more nodes to exclude."""
        spec = requirements(pod)
        restrictions, excluded = await self._find_excluded(pod, allocation)
        required = self._exclude(pod, excluded.union(barred), restrictions.closed_pools)
        preferred = self._prefer(pod, allocation, restrictions)
        # This term matches no node. It records the pod's group and allocation where they cannot be edited.
        if group := naming.parse_agent(pod.group):
            preferred.append(membership.build_term(pod.uid, group.name, allocation.id))
        affinity: Object = {PREFERRED: [*spec.preferred_terms, *preferred]} if preferred else {}
        if required:
            # Terms are alternatives, so each of the pod's own needs the exclusions.
            terms = [_narrow(term, required) for term in spec.affinity_terms]
            affinity[REQUIRED] = {"nodeSelectorTerms": terms or [required]}
        return affinity

    def _prefer(self, pod: Pod, allocation: Allocation, restrictions: Restrictions) -> list[Object]:
        """Prefer the granted node, unless that would override the pod's own ranking of nodes."""
        spec = requirements(pod)
        node = allocation.node_id
        # kube-scheduler spreads the pods of a Service by default, which is a ranking too.
        ranks_nodes = spec.has_preferences or self._view.services.selects(pod.namespace, pod.labels)
        # Reserved capacity is on the granted node, so a reservation overrides the pod's ranking.
        if node != UNPLACED and (allocation.reservation_id or not ranks_nodes):
            term = _name_term("In", [node])
        else:
            # Leave the choice to kube-scheduler, but steer it away from nodes kept for others.
            siblings = self._view.allocations.of(allocation.agent_id)
            own_nodes = {node, *(sibling.node_id for sibling in siblings)}
            # The term outweighs the pod's own preferences, so leave out nodes that it cannot use.
            avoided = map(self._view.nodes.items.get, restrictions.avoided - own_nodes)
            term = _name_term(
                "NotIn", [each.name for each in avoided if each and each.accepts(spec)]
            )
        # 100 is the highest weight that Kubernetes allows.
        return [{"weight": 100, "preference": term}] if term else []

    def _exclude(self, pod: Pod, names: Iterable[str], pools: list[str]) -> Object:
        """Return a term that excludes pools by label, and by name only the nodes that still need it."""
        pools = list(filter(_LABEL_VALUE.fullmatch, pools))
        selector = requirements(pod).selector
        known_nodes = filter(None, map(self._view.nodes.items.get, names))
        # A node needs no entry if its pool is excluded, or if the pod's own selector rules it out.
        listed = [
            node.name
            for node in known_nodes
            if node.labels.get(POOL_ATTRIBUTE) not in pools and selector.matches(node.labels)
        ]
        term = _name_term("NotIn", listed)
        if pools:
            term["matchExpressions"] = [
                {"key": POOL_ATTRIBUTE, "operator": "NotIn", "values": pools}
            ]
        return term

    def _find_unfit_for_claims(
        self, pod: Pod, allocation: Allocation, restrictions: Restrictions
    ) -> set[str]:
        """Return the nodes that lack the GPUs, or the quota of their model, for claims that another pod pays for.

        The first pod that binds takes a claim to its node, and the payer could not follow it to these.
        """
        view = self._view
        shared = view.claims.measure_unallocated(pod)
        if not shared.resources[GPU]:
            return set()
        generated = {each.claim for each in pod.claims if each.template}
        needed = {GPU: shared.resources[GPU] + view.claims.count_gpus(pod, generated)}
        if needed[GPU] <= allocation.resources.get(GPU, 0):
            return set()
        users = [user for claim in pod.claims for user in view.claims.users(claim.claim)]
        grants = [view.allocations.get(user.allocation_id) for user in users]
        grants += view.allocations.of(allocation.agent_id)
        paying = [grant for grant in grants if grant and GPU in grant.resources]
        unfit = {
            node for node in restrictions.free_capacity if not restrictions.permits(node, needed)
        }
        if not (shared.is_selective or any(each.charge.is_selective for each in (pod, *users))):
            # An unplaced grant is charged for no model, so it would exclude every limited one.
            placed = (grant for grant in paying if grant.node_id != UNPLACED)
            unfit = unfit.union(*(restrictions.lacking_quota(grant.id) for grant in placed))
        return unfit - {grant.node_id for grant in paying}

    async def _find_excluded(
        self, pod: Pod, allocation: Allocation
    ) -> tuple[Restrictions, set[str]]:
        """Offer a pod the limited nodes that fit it, and return the nodes to exclude."""
        # An earlier attempt to ungate this pod must not count against it.
        self._withdraw(pod.uid)
        restrictions, usable = await self._await_usable_nodes(pod, allocation)
        self._offer(pod, list(usable))
        limited = restrictions.free_capacity.keys()
        # The allocation may have moved during the wait, so prefer the cached version.
        granted_node = (self._view.allocations.get(allocation.id) or allocation).node_id
        # The granted node is always allowed, unless another pod may have taken its limited capacity.
        is_displaced = (
            not allocation.reservation_id
            and granted_node in limited
            and self._has_unaccounted_pod(granted_node)
        )
        if not is_displaced:
            usable.add(granted_node)
        excluded = (restrictions.closed | limited) - usable
        excluded |= self._find_unfit_for_claims(pod, allocation, restrictions)
        # A claim's selector may match no other model, and then the pod could never start.
        if GPU in pod.resources and not pod.charge.is_selective:
            excluded |= restrictions.lacking_quota(allocation.id) - {granted_node}
        return restrictions, excluded

    async def _await_usable_nodes(
        self, pod: Pod, allocation: Allocation
    ) -> tuple[Restrictions, set[str]]:
        """Return the restrictions, and the limited nodes that have room for a pod.

        Affinity cannot change after ungating, so wait while the result depends on where other pods bind.
        """
        amounts = Counter(pod.node_resources)
        selector = requirements(pod).selector
        nodes = self._view.nodes.items
        while True:
            restrictions = await self._view.restrictions.read(pod.namespace, allocation.ends_ms)
            limited = restrictions.free_capacity.keys()
            usable = {
                name
                for name in limited & nodes.keys()
                if restrictions.permits(name, amounts) and selector.matches(nodes[name].labels)
            }
            fits_beside_offers = all(
                restrictions.permits(name, self._offered[name] + amounts)
                for name in usable & self._offered.keys()
            )
            if fits_beside_offers:
                return restrictions, usable
            await asyncio.sleep(_RETRY_SECONDS)

    def _has_unaccounted_pod(self, node: str) -> bool:
        """Return whether a pod has bound to a node while its allocation is still on another.

        raftalloc has not charged this node for that pod yet, and may have granted its capacity again.
        """
        for pod in self._view.occupancy.on(node):
            allocation = self._view.allocations.get(pod.allocation_id)
            if pod.is_deleting or allocation is None:
                continue
            if pod.owns(allocation) and allocation.node_id != node:
                return True
        return False

    def _offer(self, pod: Pod, nodes: list[str]) -> None:
        if nodes:
            timer = asyncio.get_running_loop().call_later(
                ASSIGNMENT_SECONDS, self._withdraw, pod.uid
            )
            self._offers[pod.uid] = _Offer(pod, nodes, timer)
            amounts = pod.node_resources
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


def _narrow(term: Object, added: Object) -> Object:
    """Add requirements to a node selector term. An empty term matches no node, and stays so."""
    if not term:
        return term
    return term | {key: [*term.get(key, ()), *extra] for key, extra in added.items()}


def _name_term(operator: str, nodes: Iterable[str]) -> Object:
    """Return a term on node names, or {} for none. A field requirement takes only one value."""
    fields = [
        {"key": "metadata.name", "operator": operator, "values": [name]} for name in sorted(nodes)
    ]
    return {"matchFields": fields} if fields else {}
