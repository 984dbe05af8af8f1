"""The labels that facts get from the fleet and the quota tree of their time.

When a node changes its class or pool, or a quota its parent, the affected allocations are taken off
their old labels and added to the new ones. The stored `node_class` includes the node's GPU models,
which a query splits off.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from raftalloc.analytics.payers import Payers
from raftalloc.analytics.rollups.facts import Admission
from raftalloc.analytics.rollups.frames import Value
from raftalloc.analytics.rollups.measures import (
    AGENT,
    BLOCKER,
    KIND,
    MODEL,
    NODE,
    NODE_CLASS,
    PATH,
    POOL,
    SHAPE,
    SIZE,
    WORKFLOW,
)
from raftalloc.core.model.accounting.pricing import price_class
from raftalloc.core.model.events import NodeRegistered
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE

Site = tuple[str, str, str]
"""A node or provider, its price class and its pool."""
_BOUNDED: Final = (AGENT, WORKFLOW, SHAPE, SIZE, MODEL, BLOCKER)
"""Of the blockers, only those of unpriced calls are bounded, because callers choose their names."""


class Labels:
    """Sites, quota paths, and the values that the unbounded dimensions have admitted in this hour."""

    def __init__(self) -> None:
        self.payers = Payers()
        self.sites: dict[str, Site] = {}
        self.admissions = {name: Admission() for name in _BOUNDED}

    def begin_hour(self) -> None:
        self.admissions = {name: Admission() for name in _BOUNDED}

    def site(self, supplier: str) -> Site:
        return self.sites.get(supplier) or (supplier, "", "")

    def locate(self, suppliers: Iterable[str]) -> tuple[Site, ...]:
        sites = self.sites
        return tuple([sites.get(supplier) or self.site(supplier) for supplier in suppliers])

    def owner(self, agent_type: str, agent_id: str, workflow_id: str) -> dict[str, Value]:
        """Return the dimensions that name the owner of some work."""
        return {
            PATH: self.payers.path(agent_type) if agent_type else (),
            AGENT: self.admissions[AGENT].admit(agent_id),
            WORKFLOW: self.admissions[WORKFLOW].admit(workflow_id),
        }

    def save(self) -> dict[str, Any]:
        return {
            "parents": self.payers.parents,
            "sites": self.sites,
            "admitted": {name: list(each.admitted) for name, each in self.admissions.items()},
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        for name, parent in saved["parents"].items():
            self.payers.set_parent(name, parent)
        self.sites = saved["sites"]
        self.admissions |= {name: Admission(values) for name, values in saved["admitted"].items()}


def registered_site(event: NodeRegistered) -> Site:
    pool = dict(event.attributes).get(POOL_ATTRIBUTE, "")
    return event.node_id, price_class(event.attributes, event.devices), pool


def supply_labels(site: Site, kind: str) -> dict[str, Value]:
    """Return the dimensions that name one kind on a node or provider."""
    return {KIND: kind, NODE: site[0], NODE_CLASS: site[1], POOL: site[2]}
