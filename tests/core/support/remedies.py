"""Random clusters, and an operator who follows the remedies that they get."""

import random  # noqa: TID251 - seeded
import re
from collections import Counter
from dataclasses import replace

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Cancel, CommandEnvelope, Constraint, Origin, Release
from raftalloc.core.model.events import Granted
from raftalloc.core.model.scheduling.placement_spec import (
    PlacementSpec,
    Toleration,
)
from raftalloc.core.scheduler.order.listing import ordered_request_ids
from raftalloc.server.convert.explain import for_pending, for_request
from raftalloc.service.reads.whatif import Fork
from raftalloc.values.times import to_duration_ms
from tests.core.oracle.quota_remedies import raised
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve, vector
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

IN_EAST = (("zone", "east"),)
EAST = (Constraint("zone", commands.IN, ("east",)),)


class RandomCluster:
    """A small, overloaded cluster with quotas, gangs, durations, reservations and a cordon."""

    delay_ms = 0
    """The time between the advice and its use."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.nodes = {"p": provider("p", db_connections=8000)}
        for name in "xyz"[: rng.randint(1, 3)]:
            size = {"cpu": rng.choice((4000, 8000)), "memory": rng.choice((4096, 8192))}
            zone = rng.choice(((), IN_EAST))
            self.nodes[name] = node(name, ("T4",) * rng.choice((0, 2)), attributes=zone, **size)
        self.harness = harness = Harness(*self.nodes.values(), replicas=None)
        harness.submit(quota("team", cpu=rng.choice((6000, 99_000))), quota("a", "team"))
        harness.submit(quota("b", "team", memory=4096), quota_with("c", allocations_max=3))
        if rng.random() < 0.3:
            harness.submit(commands.SetQueue(order=rng.choice((commands.FIFO, commands.PRIORITY))))
        if rng.random() < 0.3:
            harness.submit(
                reserve("r", cpu=3000, start_ms=rng.choice((2000, HOUR)), duration_ms=DAY)
            )
        self.durations = rng.choice(((0,), (0, HOUR, 9 * HOUR), (HOUR // 2, 2 * HOUR, 9 * HOUR)))
        self.requests = {}
        for _ in range(rng.randint(4, 16)):
            request = self.draw_request()
            self.requests[harness.submit(request).subject] = request
            harness.advance(HOUR if rng.random() < 0.05 else MINUTE)
        if rng.random() < 0.2:
            harness.submit(commands.Cordon("x"))

    def draw_request(self):
        rng = self.rng
        sizes = {
            "cpu": (1000, 2000, 4000),
            "memory": (1024, 4096),
            "gpu": (1000,),
            "db_connections": (3000,),
        }
        kinds = rng.choices(list(sizes), (6, 3, 1, 1), k=2)
        count, gang, gang_min = rng.choices(
            ((1, False, 0), (2, False, 0), (2, True, 0), (3, True, 2)), (12, 1, 2, 1)
        )[0]
        return allocate(
            rng.choice("abcd"),
            priority=rng.choice((commands.MEDIUM, commands.MEDIUM, commands.HIGH)),
            duration_ms=rng.choice(self.durations),
            constraints=EAST if rng.random() < 0.15 else (),
            count=count,
            gang=gang,
            terms=PlacementSpec(gang_min=gang_min),
            wait_ms=DAY,
            **{kind: rng.choice(sizes[kind]) for kind in kinds},
        )


class VariedCluster(RandomCluster):
    """Adds GPU models, pools, taints, job arrays and deeper quotas. Its advice is followed a minute later."""

    delay_ms = MINUTE

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.nodes = {"p": provider("p", db_connections=8000)}
        for name in "wxyz"[: rng.randint(2, 4)]:
            self.nodes[name] = node(
                name,
                rng.choice(((), ("T4", "T4"), ("A100", "A100"), ("T4", "A100"))),
                attributes=rng.choice(((), (("pool", "batch"),))) + rng.choice(((), IN_EAST)),
                taints=(("repair", "yes"),) if rng.random() < 0.2 else (),
                cpu=rng.choice((4000, 8000)),
                memory=rng.choice((4096, 8192)),
            )
        self.harness = harness = Harness(*self.nodes.values(), replicas=None)
        harness.submit(quota("org", cpu=rng.choice((8000, 99_000))), quota("team", "org"))
        harness.submit(quota("a", "team", cpu=32_000), quota("b", "org", memory=8192))
        harness.submit(quota_with("c", allocations_max=4))
        if rng.random() < 0.5:
            start_ms = harness.state.now_ms + rng.choice((HOUR, 3 * HOUR)) + 30_000
            harness.submit(reserve("r", cpu=4000, start_ms=start_ms, duration_ms=DAY))
        self.durations = rng.choice(((0,), (0, HOUR, 9 * HOUR), (HOUR // 2, 2 * HOUR, 9 * HOUR)))
        self.requests = {}
        for _ in range(rng.randint(2, 12)):
            request = self.draw_request()
            self.requests[harness.submit(request).subject] = request
            harness.advance(MINUTE)

    def draw_request(self):
        rng = self.rng
        request = super().draw_request()
        if rng.random() < 0.3:
            request = replace(request, demand=vector(dict(request.demand) | {"gpu": 1000}))
        if "gpu" in dict(request.demand):
            request = replace(request, gpu_models=rng.choice(((), ("T4",), ("A100",), ("H100",))))
        terms = replace(
            request.terms,
            pool="batch" if rng.random() < 0.2 else "",
            tolerations=(Toleration("repair"),) if rng.random() < 0.2 else (),
        )
        count = rng.choice((3, 20)) if rng.random() < 0.2 and not request.gang else request.count
        return replace(request, terms=terms, count=count)


class Operator:
    """Follows a remedy on a copy of the cluster, one command at a time."""

    def __init__(self, cluster):
        self.cluster, self.fork = cluster, Fork(cluster.harness.state)
        self.nodes, self.started, self.freed = dict(cluster.nodes), set(), Counter()
        self.grants = []
        if cluster.delay_ms:
            self.record(self.fork.advance(cluster.delay_ms))
        self.holders = cluster.harness.live_grants()
        cluster.rng.shuffle(self.holders)

    def submit(self, command):
        return self.record(self.fork.submit(CommandEnvelope(command)))

    def record(self, step):
        events = (record.event for _, _, record in step.events)
        self.grants += [each for each in events if isinstance(each, Granted)]
        self.started = {each.request_id for each in self.grants}
        return step.outcome

    def cancel(self, request_id):
        self.submit(Cancel(request_id, self.cluster.requests[request_id].agent_id))

    def wait_out(self, request_ids):
        """End the requests that started before they could be cancelled."""
        for grant in self.grants:
            if grant.request_id in request_ids:
                self.submit(Release(grant.allocation_id, grant.token, grant.agent_id))

    def admits(self, request, request_id, found):
        changes = found.changes
        # Cancel from the back of the queue, so that no rival starts in the place of another.
        rivals = [each for change in changes for each in change.request_ids]
        for rival in reversed(ordered_request_ids(self.fork.state)):
            if rival in rivals:
                self.cancel(rival)
        self.wait_out(rivals)
        changed = request
        for change in changes:
            changed = self.apply(change, changed)
        self.add([each for each in changes if each.what == "ADD"])
        if request_id and (changed == request or request_id in self.started):
            return request_id in self.started
        if request_id:
            self.cancel(request_id)
        new_id = self.submit(changed).subject
        is_whole = new_id not in self.fork.state.queue.requests
        return new_id in self.started and (is_whole or not found.starting_count)

    def add(self, changes):
        """Register a node and a provider with only what the messages name."""
        on_node = [each for each in changes if each.kind != "db_connections"]
        for change in changes:
            if change not in on_node:
                attributes = named_attributes(change.message)
                self.submit(provider("new-p", attributes=attributes, db_connections=change.amount))
        if on_node:
            text = " ".join(each.message for each in on_node)
            amounts = {each.kind: each.amount for each in on_node}
            devices = (named_model(text) or "other",) * (amounts.pop("gpu", 0) // 1000)
            self.submit(node("new", devices, attributes=named_attributes(text), **amounts))

    def apply(self, change, request):
        match change.what:
            case "FREE":
                self.release(change)
            case "GROW":
                old = self.nodes[change.subject]
                capacity = Counter(dict(old.capacity)) + Counter({change.kind: change.amount})
                self.nodes[change.subject] = replace(old, capacity=vector(capacity))
                self.submit(self.nodes[change.subject])
            case "READY":
                self.submit(commands.Uncordon(change.subject))
            case "RAISE_QUOTA":
                self.submit(raised(self.fork.state, change))
            case "FEWER" if change.subject:
                gang_min = request.terms.gang_min - change.amount
                return replace(request, terms=replace(request.terms, gang_min=gang_min))
            case "FEWER":
                return replace(request, count=request.count - change.amount)
            case "SHORTER":
                return replace(
                    request, duration_ms=to_duration_ms(change.message.split()[-3], field="d")
                )
            case "DRAW":
                return replace(request, reservation_id=int(change.subject))
        return request

    def release(self, change):
        model = named_model(change.message)
        key = change.subject, model or change.kind
        for grant in list(self.holders):
            parts = zip(grant.suppliers, grant.demand, strict=True)
            held = Counter({(supplier, kind): amount for supplier, (kind, amount) in parts})
            for card, units in grant.devices:
                held[grant.node_id, self.nodes[grant.node_id].devices[int(card)]] += units
            if key in held and self.freed[key] < change.amount:
                self.holders.remove(grant)
                self.freed.update(held)
                self.submit(Release(grant.allocation_id, grant.token, grant.agent_id))
        assert self.freed[key] >= change.amount, f"nobody can {change.message}"


def named_model(message):
    return "".join(re.findall(r"of model (\w+)", message))


def named_attributes(message):
    return (("pool", "batch"),) * ("in pool batch" in message) + IN_EAST * ("zone=east" in message)


def follow_remedies(seed, cluster_type=RandomCluster):
    """Yield each blocked request's ID (0 if hypothetical), changes, and whether they admit it."""
    cluster = cluster_type(seed)
    state, new = cluster.harness.state, cluster.draw_request()
    cases = [
        (cluster.requests[each], each, for_pending(state, each, 0)) for each in state.queue.requests
    ]
    for request, request_id, found in (
        *cases,
        (new, 0, for_request(state, new, Origin().principal, 0)),
    ):
        # The operator cannot place a reservation that the cordon displaced.
        if found.verdict != found.VERDICT_FITS_NOW and not state.waits.by_id:
            yield (
                request_id,
                found.changes,
                Operator(cluster).admits(request, request_id, found),
            )
