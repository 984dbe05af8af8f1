"""Requests, releases and bulk renewals are a reason to load the kernel. Separate holders' renewals are not."""

import pytest

from raftalloc.core.codec.entries import decode_entry, encode_entry
from raftalloc.core.model.commands import CommandEnvelope, Entry, Origin, Release, Renew, RenewWait
from raftalloc.service.fsm.kernel_work import count_kernel_work
from raftalloc.service.fsm.replay import has_many_batches
from tests.core.support.commands import allocate

RENEW = Renew(1, 1, "holder")


def sent_by(sessions, command):
    return [CommandEnvelope(command, Origin(session=each)) for each in sessions]


ENTRIES = {
    "a client's few leases": (sent_by([1] * 24, RENEW), 0),
    "the backlog after a restart": (sent_by(range(1, 3_000), RENEW), 0),
    "holders without sessions": (sent_by([0] * 780, RENEW), 0),
    "waiters": (sent_by([0] * 500, RenewWait(1, "waiter")), 0),
    "one request among holders": (
        sent_by(range(1, 50), RENEW) + sent_by([1], allocate("a", cpu=1)),
        0,
    ),
    "a bulk renewal among holders": (sent_by([*range(2, 50), *[1] * 100], RENEW), 100),
    "a bulk renewal without a session": (sent_by([0] * 1_000, RENEW), 1_000),
    "requests": (sent_by(range(1, 21), allocate("a", cpu=1)), 20),
    "releases": (sent_by(range(1, 21), Release(1, 1, "holder")), 20),
    "an array": (sent_by([1], allocate("a", cpu=1, count=50)), 50),
}


@pytest.mark.parametrize("name", ENTRIES)
def test_only_batched_work_counts(name):
    envelopes, expected = ENTRIES[name]
    data = encode_entry(Entry(at_ms=1, proposer="n1", envelopes=envelopes))
    assert count_kernel_work(decode_entry(data).envelopes) == expected
    assert has_many_batches([data] * 500) == bool(expected)
