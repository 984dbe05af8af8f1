"""Follow a quota from one tenant to another as it is created, moved or deleted."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial

from raftalloc.core import work
from raftalloc.core.evolve import invalidation, spending
from raftalloc.core.evolve.quotas import rebuild_buckets
from raftalloc.core.evolve.reservation_templates import recount_tenants
from raftalloc.core.model.events import QuotaDeleted, QuotaSet
from raftalloc.core.state.quotas import lineage
from raftalloc.core.state.quotas.tenancy import tenant_of
from raftalloc.core.state.root import State


@contextmanager
def tracking_tenants(state: State, event: QuotaSet | QuotaDeleted) -> Iterator[None]:
    """Wrap the application of a quota event."""
    quotas = state.quotas
    name = event.name
    if not state.rules.tenant_names or (isinstance(event, QuotaSet) and event.implicit):
        yield
        return
    before = state.tenant_names(name)
    old_parent = quotas.parent_name(name)
    was_implicit = bool(old_parent) and quotas.implicit[quotas.row(name)]
    yield
    after = state.tenant_names(name)
    parent = quotas.parent_name(name)
    if parent if was_implicit else parent != old_parent:
        quotas.lineage.record(name, state.index, old_parent, parent)
    if len(quotas.lineage.changes) > quotas.count() + 2 * lineage.DELETED_MAX:
        bindings = work.counted(state.access.all_bindings(), 1)
        quotas.lineage.prune({each.quota: None for each in bindings})
    if before != after and state.access.version:
        update_pending_tenants(state)
        invalidation.on_tenant_changed(state)
        recount_workflows(
            state, has_allocations=bool((old_parent and parent) or state.reservations.by_id)
        )
        recount_tenants(
            state, [each for each in before + after if (each in before) != (each in after)]
        )


def on_bindings_changed(state: State, principal: str) -> None:
    update_pending_tenants(state)
    if state.budgets.workflows:
        holders = state.allocations.table.columns["principal"][state.allocations.live_rows()]
        recount_workflows(state, has_allocations=state.strings.find(principal) in holders)


def update_pending_tenants(state: State) -> None:
    """Give each pending request the tenant that its allocation will have.

    Otherwise a request would be checked against one tenant's workflow budget and spend another's.
    """
    if not state.rules.pending_tenants:
        return
    find_tenant = cache(partial(tenant_of, state))
    has_changed = False
    for pending in work.counted(state.queue.requests.values(), 1):
        tenant = find_tenant(pending.queued.principal, pending.queued.agent_type)
        if tenant != pending.queued.tenant:
            pending.queued = replace(pending.queued, tenant=tenant)
            has_changed = True
    if has_changed:
        rebuild_buckets(state)


def recount_workflows(state: State, *, has_allocations: bool = True) -> None:
    """Charge work whose tenant may have changed to the workflow budgets of its new one."""
    if state.budgets.workflows:
        spending.recount(state, state.budgets.workflows if has_allocations else ())
        invalidation.wake_all(state)
