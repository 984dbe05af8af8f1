"""Read a quota tree from TOML or YAML as a request.

    deleted = ["old_team"]

    [quotas.risk]
    parent = "compliance"
    limits = {cpu = 32}
    nominal = {cpu = 16, "api_quota.openai" = 1000}
    borrowing_limits = {cpu = 8}        # also lending_limits, agent_limits
    allocations_max = 100               # also agent_allocations_max
    enforcement = "strict"              # or "soft"
    budgets = {gpu = "100h/month"}      # or a list: ["10h/day", "100h/month,preempt"]
    adjustments = {busy = "waits>5m, fleet<70%: nominal+20%, for=10m"}
    weight = 2

Each section replaces that quota's settings; other quotas are unchanged. A cluster.toml is also
accepted, in which case its `[limits.*]` sections are read.
"""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model import quotas
from raftalloc.client.model.budgets import keep_refusals
from raftalloc.config.quotas import QuotaFile, check_parents

if TYPE_CHECKING:
    from raftalloc.client.model.quota_diff import QuotasByName


def build_request(
    file: QuotaFile, defaults: quotas_pb2.Allowance | None = None
) -> quotas_pb2.ApplyQuotasRequest:
    """Convert a file to a request without versions. Raises ConfigError with file, line and key."""
    with file.defaults.locate_errors():
        defaults = quotas.parse_quota_node("", file.defaults.settings, defaults=defaults).allowance
    request = quotas_pb2.ApplyQuotasRequest()
    for section in file.sections:
        with section.locate_errors():
            quota = quotas.parse_quota_node(section.name, section.settings, defaults=defaults)
        request.nodes.append(quota)
    request.deleted.extend(quotas_pb2.QuotaDeletion(name=name) for name in file.deleted)
    return request


def check_references(file: QuotaFile, current: QuotasByName) -> None:
    """Raise ConfigError if a parent will not exist after the change, or forms a cycle."""
    deleted = set(file.deleted)
    parents = {name: quota.parent for name, quota in current.items() if name not in deleted}
    check_parents(file.sections, dict.fromkeys(_unseen_parents(current), "") | parents)


def without_unchanged_scope(
    request: quotas_pb2.ApplyQuotasRequest, current: QuotasByName, changed: set[str]
) -> quotas_pb2.ApplyQuotasRequest:
    """Leave out a scoped caller's own quota unless it has `changed`, since only those below it are writable."""
    unseen = _unseen_parents(current)
    omitted = {name for name, quota in current.items() if quota.parent in unseen} - changed
    nodes = [quota for quota in request.nodes if quota.name not in omitted]
    return quotas_pb2.ApplyQuotasRequest(nodes=nodes, deleted=request.deleted)


def _unseen_parents(current: QuotasByName) -> set[str]:
    """Return the parent of a scoped caller's own quota, which is hidden from that caller."""
    return {quota.parent for quota in current.values()} - current.keys() - {""}


def pin_versions(request: quotas_pb2.ApplyQuotasRequest, current: QuotasByName) -> None:
    """Make the request conditional on the current version of every quota it names.

    Also keep the omitted settings that the cluster would, and drop the deletions of quotas that
    are already gone, so that no diff shows them.
    """
    for quota in request.nodes:
        quota.version = current[quota.name].version if quota.name in current else 0
        if quota.name not in current:
            continue
        keep_refusals(current[quota.name].allowance, quota.allowance)
        if "root" not in current:
            quotas.keep_delegation_flags(current[quota.name].allowance, quota.allowance)
    existing = [each.name for each in request.deleted if each.name in current]
    del request.deleted[:]
    for name in existing:
        request.deleted.add(name=name, version=current[name].version)
