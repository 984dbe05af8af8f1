"""Handle the `SwitchRules` command."""

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.kinds import define_sums
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    SwitchRules,
)
from raftalloc.core.model.events import (
    RulesSwitched,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import RULES_VERSION, NewerRules, State


def switch_rules(state: State, command: SwitchRules) -> Decision:
    """Raise the rules version.

    Rejections must be the same on every build, so an unsupported version raises `NewerRules`
    instead.
    """
    if command.version < state.rules_version:
        numbers = (("now", state.rules_version),)
        return Rejection(rejections.RULES_UNKNOWN, "version", str(command.version), numbers)
    if command.version > RULES_VERSION:
        raise NewerRules(command.version)
    if command.version != state.rules_version:
        yield RulesSwitched(command.version)
        yield from define_sums(state)
    return Outcome(DONE)
