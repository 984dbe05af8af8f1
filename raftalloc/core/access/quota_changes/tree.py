"""The quota tree before or after a command."""

from raftalloc.core import work
from raftalloc.core.access.scope import Scope
from raftalloc.core.model.commands import ApplyQuotas, DeleteQuota, SetQuota
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC, SAME_WEIGHT, QuotaNode, QuotaSpec
from raftalloc.core.state.quotas.tree import QUOTA_DEPTH_MAX, ROOT
from raftalloc.core.state.root import State

QuotaCommand = SetQuota | DeleteQuota | ApplyQuotas


class Tree:
    """The current quotas by name, overlaid with a command's changes if one is given."""

    def __init__(self, state: State, command: QuotaCommand | None = None) -> None:
        self.state = state
        self.changed: dict[str, QuotaNode] = {}
        self.deleted: dict[str, int] = {}
        match command:
            case SetQuota(name, parent, limits, weight):
                self.changed[name] = QuotaNode(
                    name, parent, limits, weight or SAME_WEIGHT, self.spec(name)
                )
            case DeleteQuota():
                self.deleted[command.name] = 0
            case ApplyQuotas():
                self.changed = {quota.name: quota for quota in command.nodes}
                self.deleted = dict(command.deleted)

    def spec(self, name: str) -> QuotaSpec:
        if name in self.changed:
            return self.changed[name].allowance
        return self.state.quotas.specs.get(self.state.quotas.row(name), NO_QUOTA_SPEC)

    def parent(self, name: str) -> str:
        if name in self.changed and name != ROOT:
            return self.changed[name].parent or ROOT
        return self.state.quotas.parent_name(name)

    def ancestors(self, name: str) -> list[str]:
        """Return the quotas above one, nearest first. They end with the root unless the tree is invalid."""
        found: list[str] = []
        while (name := self.parent(name)) and len(found) < QUOTA_DEPTH_MAX:
            found.append(name)
        work.spend(1 + len(found))
        return found

    def tenant(self, name: str, within: tuple[str, ...]) -> str:
        """Return the highest of `within` above a quota, or an empty string."""
        return next((each for each in reversed(self.ancestors(name)) if each in within), "")

    def subtree(self, top: str) -> list[str]:
        """Return a quota and its descendants, children before parents."""
        names = (*Scope((top,)).quota_names(self.state), *self.changed)
        paths = {name: (name, *self.ancestors(name)) for name in names if name not in self.deleted}
        return sorted(
            (name for name in paths if top in paths[name]), key=lambda name: -len(paths[name])
        )
