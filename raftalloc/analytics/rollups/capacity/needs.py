"""The placement requirements of pending and rejected requests."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, cast

from raftalloc.analytics.rollups.demand import requested_pool
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import Allocate, Command, Constraint
from raftalloc.core.model.events import Queued, Refused
from raftalloc.core.model.nested import decode_nested, encode_nested
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.resources.card_constraints import size_constraints
from raftalloc.core.model.resources.card_memory import CARD_MIB_MAX
from raftalloc.core.model.resources.sum_kinds import amount_against
from raftalloc.core.model.scheduling.blockers import refused_blocker
from raftalloc.core.model.scheduling.placement_spec import Toleration
from raftalloc.core.state.fleet.inventory import Cards

_EXACT_COMMANDS: Final = 32
"""Beyond this many in one entry, equal rejections are taken to be of equal requests."""
_PROVIDERS_KEY: Final = "\tproviders"
"""Matches no taint, since names cannot contain control characters."""


@dataclass(frozen=True, slots=True)
class Need:
    """One member's requirements. `members` must start together. Stored.

    Older releases fail on a new field, so the named providers are stored as a toleration.
    `duration_ms` is set only in the samples of requests that a reservation blocked.
    """

    demand: Vector = ()
    pool: str = ""
    gpu_models: tuple[str, ...] = ()
    members: int = 1
    constraints: tuple[Constraint, ...] = ()
    tolerations: tuple[Toleration, ...] = ()
    duration_ms: int = 0
    gpu_memory_mib: int = 0

    @classmethod
    def of(cls, request: Allocate | Queued) -> Need:
        terms = request.terms
        named = (Toleration(_PROVIDERS_KEY, terms.providers),) if terms.providers else ()
        return cls(
            request.demand,
            requested_pool(request),
            request.gpu_models,
            (terms.gang_min or request.count) if request.gang else 1,
            request.constraints,
            terms.tolerations + named,
            gpu_memory_mib=terms.gpu_memory_mib,
        )

    @classmethod
    def decode(cls, text: str) -> Need:
        return cast("Need", decode_nested(Need, text))

    def encode(self) -> str:
        return encode_nested(self)

    @property
    def cards(self) -> Cards:
        card_range = (self.gpu_memory_mib, CARD_MIB_MAX) if self.gpu_memory_mib else ()
        return self.gpu_models, card_range, size_constraints(self.constraints)

    @property
    def providers(self) -> tuple[str, ...]:
        return next((each.values for each in self.tolerations if each.key == _PROVIDERS_KEY), ())

    def amount(self, kind: str) -> int:
        return amount_against(self.demand, kind)


def rejected_requests(
    block: entries.Block, rejections: Sequence[Refused]
) -> Iterator[tuple[Refused, Allocate]]:
    """Pair a block's rejections that have a cause with their commands, since events lack the demand."""
    if not (block.entry and any(map(refused_blocker, rejections))):
        return
    envelopes = entries.decode_entry(block.entry).envelopes
    commands: dict[object, Command] = {}
    causes = entries.event_causes(block.events, Refused)
    for number, (event, cause) in enumerate(zip(rejections, causes, strict=True)):
        if cause >= 0 and refused_blocker(event):
            key = event.blocker, event.agent_type, event.numbers
            if number < _EXACT_COMMANDS or key not in commands:
                commands[key] = envelopes[cause].command
            if isinstance(command := commands[key], Allocate):
                yield event, command
