"""A replica that lags, or lacks old events, is not mistaken for a restore or a gap."""

from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import events_pb2
from raftalloc.errors import Compacted, Unavailable
from raftalloc.integrations.export.log import Cursor, LogReader


def reader(**replicas):
    """Return a reader of replicas that each have a range of the log. The first is the leader."""

    async def read(request, endpoint=""):
        indices = replicas[endpoint or next(iter(replicas))]
        if indices is None:
            raise Unavailable("down")
        if request.from_index < indices.start:
            raise Compacted(request.from_index, indices.start)
        if request.from_index >= indices.stop:
            return events_pb2.ReadResponse(next_index=indices.stop)
        return events_pb2.ReadResponse(next_index=request.from_index + 1, chain_digest="ab")

    return LogReader(SimpleNamespace(addresses=list(replicas), events=SimpleNamespace(read=read)))


@pytest.mark.parametrize(("cursor", "resumed_at"), [(20, None), (9, None), (5, 10)])
def test_the_replica_with_the_longest_history_is_used(run, cursor, resumed_at):
    log = reader(replaced=range(90, 100), down=None, whole=range(10, 100))
    page = run(log.read_after(Cursor(cursor), head=99))
    assert (page.resumed_at and page.resumed_at.index) == resumed_at
    assert page.cursor.index == (resumed_at or cursor + 1)


def test_a_lagging_replica_is_retried(run):
    with pytest.raises(Unavailable):
        run(reader(lagging=range(1, 50)).verify(Cursor(60, "ab"), head=99))
