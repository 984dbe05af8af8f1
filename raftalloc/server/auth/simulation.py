"""Confine hypothetical commands, from Explain and WhatIf, to the caller's scope."""

from typing import TYPE_CHECKING

from raftalloc.core.access.authority import Authority, Grant
from raftalloc.core.access.targets import command_targets, work_targets
from raftalloc.core.model import commands
from raftalloc.core.model.cluster import access

if TYPE_CHECKING:
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call


def check_simulated(call: Call, state: State, command: commands.Command) -> None:
    """Raise Forbidden if the command concerns anything that the caller may not see.

    A simulation changes nothing, so any priority and any change of an own quota is allowed.
    """
    scope = call.scope
    if scope.is_cluster_wide:
        return
    grants = [Grant("", (access.VIEW,), quota=name) for name in scope.quotas]
    grants += (Grant("", (access.VIEW,), pool=name) for name in scope.pools)
    authority = Authority(call.principal, access.VIEW, grants)
    targets = list(command_targets(state, command))
    if isinstance(command, (commands.Renew, commands.Release)):
        targets += work_targets(state, command.allocation_id)
    elif isinstance(command, commands.Cancel):
        targets += work_targets(state, command.request_id)
    for target in targets:
        is_own_parent = target.field == "parent" and any(
            target.quota in state.tenant_names(name) for name in scope.quotas
        )
        if not is_own_parent:
            authority.check_target(state, target._replace(is_settings=False))
