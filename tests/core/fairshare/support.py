"""Commands and readings for tests of the queue order."""

from raftalloc.core.fairshare import drf
from raftalloc.core.model import commands as c
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.scheduler.order import listing
from raftalloc.core.state.quotas.shares import to_millionths
from tests.core.support.commands import allocate, vector
from tests.core.support.harness import HOUR

FAIR_ORDERS = (c.FAIR_SHARE, c.PRIORITY_WITH_FAIRSHARE, c.FAIR_TREE, c.PRIORITY_WITH_FAIR_TREE)


def team(name, parent="root", **nominal):
    spec = QuotaSpec(nominal=vector(nominal))
    return c.ApplyQuotas((QuotaNode(name, parent, allowance=spec),))


def job(agent, **fields):
    """Build a request that waits. Agent `a_1` has the type `a`."""
    return allocate(agent, agent_type=agent.partition("_")[0], wait_ms=99 * HOUR, **fields)


def order(harness):
    requests = harness.state.queue.requests
    return [requests[each].queued.agent_id for each in listing.ordered_request_ids(harness.state)]


def share(harness, name):
    return to_millionths(drf.display_share(harness.state, name))


def serve(harness, count):
    """Release the oldest allocation `count` times, and return the agents that start."""
    before = len(harness.events(Granted))
    for _ in range(count):
        harness.release(harness.live_grants()[0].allocation_id)
    return harness.values(Granted, "agent_id")[before:]
