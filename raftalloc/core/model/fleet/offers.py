"""The resource kinds that a command adds to the fleet."""

from raftalloc.core.model import commands
from raftalloc.core.model.fleet import pools


def offered_kinds(command: commands.Command) -> list[str]:
    """Return the kinds that a command offers on a node, a provider or a pool's template."""
    if isinstance(command, commands.RegisterNode | pools.SetPool):
        return [kind for kind, _ in command.capacity]
    if isinstance(command, commands.MergeNode):
        keys = [key.partition(".") for key, _ in command.values + command.discovered]
        return [name for group, _, name in keys if group == "capacity"]
    return []
