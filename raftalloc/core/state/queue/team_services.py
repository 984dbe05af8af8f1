"""The latest grants from the queue to each quota, by which teams take turns; see `fairshare.team_turns`."""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from raftalloc.core import work

TEAMS_MAX: Final = 1_024
SOURCES_MAX: Final = 32
"""Beyond these limits, the oldest services are forgotten."""
Team = tuple[str, bool]
"""A quota, and whether this is only a group's own work."""


class Source(NamedTuple):
    """A kind that a team got, with its provider or its node and GPU. Other kinds have neither."""

    kind: str
    supplier: str = ""
    device: int = 0


class TeamServices:
    """The fencing token of each team's last grant from each source, oldest first. Emptied with the queue."""

    def __init__(self) -> None:
        self.by_team: OrderedDict[Team, dict[Source, int]] = OrderedDict()

    def record(self, team: Team, sources: Iterable[Source], token: int) -> None:
        tokens = self.by_team[team] = self.by_team.pop(team, {})
        for source in sources:
            tokens.pop(source, None)
            tokens[source] = token
        while len(tokens) > SOURCES_MAX:
            del tokens[next(iter(tokens))]
        if len(self.by_team) > TEAMS_MAX:
            self.by_team.popitem(last=False)

    def to_snapshot(self) -> list[tuple[str, bool, str, str, int, int]]:
        by_team = self.by_team.items()
        return [(*team, *each, token) for team, tokens in by_team for each, token in tokens.items()]

    def restore(self, rows: Iterable[Any]) -> None:
        for name, is_direct, kind, supplier, device, token in work.counted(rows, 3):
            source = Source(str(kind), str(supplier), int(device))
            self.record((str(name), bool(is_direct)), [source], int(token))
