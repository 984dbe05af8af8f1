"""What a batch does not do: everything that is not named here takes the general path, one command after the other.

A command is plain where every field but these few is at its default: a field that is added tomorrow is not among them.
A state is plain where none of its features has a say in a plain command; tests/core/fastpath/test_batches.py lists the parts of
the state that were thought of, and fails for a new one until somebody has decided here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.columnar.jit import Loop, Room
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import COMMANDS, Asks, Columns, translated
from raftalloc.core.encoding.fields import Strings
from raftalloc.core.encoding.fingerprints import fingerprints, hashes_of
from raftalloc.core.fastpath.strings import Wording
from raftalloc.core.model.commands import Allocate, Release, Renew
from raftalloc.core.model.quantities import GPU
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State

_ALLOCATE: Final = COMMANDS.numbers[Allocate]
_RELEASE: Final = COMMANDS.numbers[Release]
_RENEW: Final = COMMANDS.numbers[Renew]
ALLOCATE: Final = (
    "agent_id",
    "agent_type",
    "workflow_id",
    "priority",
    "demand",
    "count",
    "duration_ms",
    "lease_ttl_ms",
    "wait_ms",
)
"""Fields of an Allocate that a batch minds: of those that do not fit, the general path lets wait who may."""
LEASE: Final = (
    "devices",
    "reservation_id",
    "preemptor",
    "preempt_ms",
    "labels",
    "again",
    "wish",
    "replacement",
    "replaces",
)
"""Columns of a live allocation that are 0 where it can be given back in a batch: the kernel looks at them."""


PAUSE_MAX: Final = 256
LOOK_MIN: Final = 32
_ANYBODY: Final = -1
_NOBODY: Final = -2
"""Owners: of attempts that name no session, and of a session that is not there."""


class Batch:
    """The commands of one entry. grants_before, releases_before: (commands + 1,), how many of them come earlier.

    until: (commands,), where the run ends that each is of: of plain requests and releases, or of plain renewals. Of any
    other command, its own row.
    sizes: (commands,), how many allocations each wants where it is plain; None where that is one each.
    most: so many are looked at together. alone: up to this row the general path goes on. pause: for how many rows.
    started: (row, members): so many of the array there run already, and the general path goes on with it.
    """

    def __init__(self, asks: Asks) -> None:
        """Find the plain ones."""
        columns = asks.commands.columns
        numbers = np.frombuffer(asks.commands.numbers, np.uint8)
        self.grants, self.releases = numbers == _ALLOCATE, numbers == _RELEASE
        self.renewals = numbers == _RENEW
        self.allocate = columns.get(_ALLOCATE) or _none_of(_ALLOCATE)
        self.release = columns.get(_RELEASE) or _none_of(_RELEASE)
        self.renew = columns.get(_RENEW) or _none_of(_RENEW)
        self.origins = asks.origins
        self.wording = Wording(self.allocate.texts or self.release.texts)
        self.parts_before = np.zeros(self.allocate.count + 1, np.int64)
        self.sizes: Column | None = None
        plain = self.releases.copy()
        if self.allocate.count:
            plain[self.grants] = plain_requests(self.allocate)
            self.allocate.column("demand").cumsum(out=self.parts_before[1:])
            if not self.allocate.says_nothing("count"):
                self.sizes = np.ones(len(numbers), np.int64)
                self.sizes[self.grants] = self.allocate.column("count")
        if self.renew.count:
            plain[self.renewals] = self.renew.is_usual("extension_ms")
        if not self.origins.says_nothing("key"):
            plain &= self.origins.is_usual("key")
        found = np.zeros((3, len(numbers) + 1), np.int64)
        self.grants_before, self.releases_before, self.until = found[0], found[1], found[2]
        sort_out.run(
            self.grants, self.releases, plain, self.grants_before, self.releases_before, self.until
        )
        self.most = len(numbers)
        self.alone = self.pause = 0
        self.started = (0, 0)
        self._digests: Column | None = None

    def go_alone(self, row: int, least: int, done: int = 0) -> None:
        """What stands there takes the general path, and perhaps what follows: what is looked at in vain is bounded.

        As of a batch that is asked again, or where no room is left: twice as many each time, until some go together.
        done: so many have just done so.
        """
        if done < LOOK_MIN:
            self.pause, self.most = 2 * self.pause, self.most // 2
        else:
            self.pause, self.most = 0, 2 * done
        self.pause, self.most = min(max(least, self.pause), PAUSE_MAX), max(self.most, LOOK_MIN)
        self.alone = row + self.pause

    def started_at(self, row: int) -> int:
        """Members of the array there that run already."""
        return self.started[1] if self.started[0] == row else 0

    def parts(self, grants: slice) -> slice:
        """Those of these requests, in the streams of `demand`."""
        return slice(self.parts_before[grants.start], self.parts_before[grants.stop])

    def translate_kinds(self, grants: slice, of: Callable[[str], int]) -> Column:
        """(parts,): what `of` says of the kind of each part of these requests."""
        _, kinds, _ = self.allocate.streams["demand"]
        return translated(kinds[self.parts(grants)], self.allocate.texts, of)

    def digests(self) -> Column:
        """(commands,): what `dedupe.digest_of` says of each that is plain."""
        if self._digests is None:
            self._digests = np.zeros(len(self.grants), np.int64)
            texts: Sequence[str] | None = None
            for columns, rows in (
                (self.allocate, self.grants),
                (self.release, self.releases),
                (self.renew, self.renewals),
            ):
                if columns.count:
                    if columns.texts is not texts:  # most have those of the entry in common
                        texts, hashes = columns.texts, hashes_of(columns.texts)
                    self._digests[rows] = fingerprints(columns, hashes).view(np.int64)
        return self._digests


@Loop
def sort_out(
    grants: Mask,
    releases: Mask,
    plain: Mask,
    grants_before: Room,
    releases_before: Room,
    until: Room,
) -> None:
    """Write the last three, as `Batch` has them. What is plain and neither of the two is a renewal."""
    for row in range(len(plain)):
        grants_before[row + 1] = grants_before[row] + grants[row]
        releases_before[row + 1] = releases_before[row] + releases[row]
    end, renewing = len(plain), False
    for row in range(len(plain) - 1, -1, -1):
        renews = not (grants[row] or releases[row])
        if not plain[row]:
            end = row
        elif renews != renewing:
            end = row + 1
        until[row], renewing = end, renews


@cache
def _none_of(number: int) -> Columns:
    layout, nothing = COMMANDS.layouts[number], np.zeros(0, np.int64)
    streams = {field.name: (nothing,) * len(field.type.texts) for field in layout.fields}
    return Columns(layout, 0, (), streams)


def is_plain(state: State) -> bool:
    """Whether nothing but capacity, `limits`, `metered` and `onlookers` has a say in what is plainly asked for.

    `settle` has run. Not done in batches: what is beside soft taints, soft rules of borrowing, a burst that a release
    may end, or anything that is still due.
    """
    return ends_plainly(state) and not (
        state.promises.unchecked
        or state.budgets.to_look
        or (state.budgets.by_row and state.budgets.deadlines.due(state.now_ms))
        or state.fleet.is_tainted(soft=True)
        or not state.quotas.soft.keys().isdisjoint(state.quotas.lending.ruled)
        or (state.quotas.soft and state.quotas.adjustments.forces)
        or any(burst.until_ms or burst.spent for burst in state.quotas.bursts.values())
        or state.deadlines.due(state.now_ms) is not None
    )


def ends_plainly(state: State) -> bool:
    """Whether an allocation that ends is only taken off its suppliers and quotas.

    Not beside victims, migrations, budgets that are handed on, or quotas that are overrun.
    """
    return not (
        state.leases.victims
        or state.leases.bereft
        or state.delegations.by_id
        or state.quotas.overruns
        # Over, since nothing was used in it: what is used first begins a new period.
        or 0 < state.quotas.past.ends_ms <= state.now_ms
    )


def is_settled(state: State) -> bool:
    """Whether the `settle` that has just run left nothing to the next one: each does only so much."""
    return not (
        state.deadlines.due(state.now_ms) is not None
        or state.freed.any()
        or state.promises.unchecked
        or state.budgets.to_look
    )


def plain_requests(allocates: Columns) -> Mask:
    """(count,): which of them ask for nothing special, and no GPUs."""
    plain = allocates.column("count") > 0
    for name in allocates.streams:
        if name not in ALLOCATE and not allocates.says_nothing(name):
            plain &= allocates.is_usual(name)
    lengths, kinds, _ = allocates.streams["demand"]
    plain &= lengths > 0
    if GPU in allocates.texts:
        gpu = np.array([text == GPU for text in allocates.texts], np.bool_)
        plain[np.repeat(np.arange(allocates.count), lengths)[gpu[kinds]]] = False
    return plain


def new_attempts(state: State, batch: Batch, row: int, stop: int) -> int:
    """How many from `row` on come without a name, or in a session of their own that has not heard of them."""
    origins, among = batch.origins, slice(row, stop)
    idents, places = distinct(origins.column("session")[among])
    if not any(idents):
        return stop - row
    sessions = list(map(state.sessions.sessions.get, idents))
    number = Strings().number
    principals = origins.translate("principal", number, among)
    owners = [
        number(each.principal) if each else _NOBODY if ident else _ANYBODY
        for ident, each in zip(idents, sessions, strict=True)
    ]
    floors = np.array([each.floor if each else 0 for each in sessions])
    sequences, firsts = origins.column("sequence")[among], np.zeros(len(idents), np.int64)
    count = count_rising.run(places, sequences, principals, np.array(owners), floors, firsts)
    for place, (session, first) in enumerate(zip(sessions, firsts.tolist(), strict=True)):
        if (
            session is not None and 0 < first <= session.outcomes.latest
        ):  # it was overtaken, or is asked again
            (its,) = (places == place).nonzero()
            count = int(its[session.outcomes.knows(sequences[its])].min(initial=count))
    return count


@Loop
def count_rising(
    sessions: Column,
    sequences: Column,
    principals: Column,
    owners: Column,
    floors: Room,
    firsts: Room,
) -> int:
    """How many attempts are of their session's owner, with sequences that rise: so none expires by one before it.

    owners, floors, firsts: by session. Floors rise meanwhile; firsts get the first sequence of each.
    """
    for row in range(len(sessions)):
        session = sessions[row]
        if owners[session] == _ANYBODY:
            continue
        if principals[row] != owners[session] or sequences[row] <= floors[session]:
            return row
        floors[session] = sequences[row]
        if firsts[session] == 0:
            firsts[session] = sequences[row]
    return len(sessions)
