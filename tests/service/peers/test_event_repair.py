"""Event repair from peers that have pruned different amounts of history."""

from unittest.mock import Mock

import msgpack
import pytest

from raftalloc.core.codec import entries
from raftalloc.service.fsm.event_log import Gaps
from raftalloc.service.peers.event_repair import EventRepair
from tests.service.support.fakes import FakeClock
from tools.support.memory_store import MemoryStore


@pytest.mark.parametrize("oldest", [(8, 15), (15, 8), (8, 99), (20, 20)])
def test_repair_resumes_from_the_peer_with_the_longest_history(run, oldest):
    async def scenario():
        clock, blocks, chains = FakeClock(), {}, [entries.CHAIN_START]
        events = entries.encode_events([])
        for index in range(1, 21):
            chains.append(entries.next_chain(chains[-1], index, b"", events))
            blocks[index] = entries.encode_block(entries.Block(index, 0, b"", events, chains[-1]))
        gaps = Gaps(MemoryStore())
        await gaps.add(4, chains[4], 20, chains[20])
        gaps.mark_snapshot_durable()
        handlers = {}

        def respond(peer, request):
            first = max(request["after"] + 1, oldest["ab".index(peer)])
            page = msgpack.packb([(index, blocks[index]) for index in range(first, 21)])
            handlers["blocks"](peer, {**request, "size": len(page), "data": page, "is_all": True})

        peers = Mock(
            peer_ids=("a", "b"),
            leader_id="a",
            on_message=handlers.__setitem__,
            send_message=respond,
        )
        repair = EventRepair(engine=Mock(gaps=gaps), peers=peers, clock=clock)
        repair.start()
        await clock.advance(3)
        await repair.close()
        assert gaps.next_to_repair is None
        assert gaps.floor == min(oldest) + 1

    run(scenario())
