"""Try reservations on an idle copy of the planned set-up, before anything is written."""

from collections.abc import Iterable
from typing import Any

from raftalloc.config.quotas import ROOT
from raftalloc.core import machine
from raftalloc.core.decide.reservations.templates import check_definition
from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import Command
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.server.convert.reservations import parse_reserve
from raftalloc.server.setup.handler import Context, Handler
from raftalloc.server.setup.reservations import ReservationHandler
from raftalloc.server.setup.sections import write_position


def check_reservations(
    handlers: Iterable[Handler[Any]], context: Context, names: Iterable[str]
) -> None:
    """Raise ConfigError if one of the named reservations exceeds the fleet or its quota."""
    if ROOT not in context.current["quotas"]:
        return  # A scoped caller sees too little of the cluster to tell.
    batch: list[Command] = [commands.SwitchRules(RULES_VERSION)]
    needed = (each for each in handlers if each.section in ReservationHandler.needs)
    for handler in sorted(
        needed, key=lambda each: write_position(each.section, suppliers_first=True)
    ):
        entries = context.result[handler.section].values()
        # Implicit quotas must stay implicit, but discovered nodes count.
        if requests := [
            each.request for each in entries if each.is_declared or handler.section != "quotas"
        ]:
            batch += handler.commands(requests)
    state = State.genesis()
    machine.apply(
        state, commands.Entry(context.now_ms, "", tuple(map(commands.CommandEnvelope, batch))), 1
    )
    for entry in map(context.result["reservations"].__getitem__, names):
        if rejection := check_definition(state, parse_reserve(entry.request), context.principal):
            raise entry.error(
                "", rejections.describe(rejection), rejections.suggest_remedy(rejection)
            )
