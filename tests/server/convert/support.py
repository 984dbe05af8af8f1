"""Requests and a server for the batch converters' tests."""

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.codec.entries import decode_entry, encode_entry
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import OutcomeColumns, Outcomes
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import BEST_FIT, CommandEnvelope, Entry, OpenSession, Origin
from raftalloc.core.query.allocation_columns import Grants
from raftalloc.server.convert import batch_request
from raftalloc.server.convert.batch_response import build_response
from raftalloc.server.convert.request_cache import RequestCache
from raftalloc.service.fsm.engine import affected_ids_by_outcome
from raftalloc.service.leader.proposer import ProposalResult
from tests.core.support.commands import node
from tests.core.support.replicas import use_kernel
from tests.server.support.calls import allocate_request
from tools.support.choices import SeededRandom
from tools.support.genesis import new_state

if TYPE_CHECKING:
    from collections.abc import Generator

ROWS = 60


class ApplyServer:
    """A state machine behind either the columnar or the row-by-row converter."""

    def __init__(self, *, columns: bool) -> None:
        self.columns = columns
        self.state = new_state()
        self.index = self.state.index
        self.columnar_rows = 0
        opening = CommandEnvelope(OpenSession(), Origin("me"))
        nodes = [CommandEnvelope(node(f"n{at}", cpu=9_000, memory=100)) for at in range(5)]
        self.session = self.apply_entry((*nodes, opening))[1].outcomes[-1].subject

    def apply_entry(self, envelopes: Any) -> tuple[bytes, ProposalResult]:
        self.index += 1
        data = encode_entry(Entry(self.index, "n1", envelopes))
        entry = decode_entry(data)
        with use_kernel() if self.columns else nullcontext():
            outcomes = apply(self.state, entry, self.index).outcomes
        if isinstance(outcomes, Outcomes):
            runs = [part for part in outcomes.parts if isinstance(part, OutcomeColumns)]
            self.columnar_rows += sum(len(run.status) for run in runs)
        grants = Grants.capture(self.state, affected_ids_by_outcome(entry.envelopes, outcomes))
        return data, ProposalResult(outcomes, self.index, self.index, grants)

    def call(
        self, request: allocator_pb2.ApplyRequest, monkeypatch: pytest.MonkeyPatch
    ) -> tuple[bytes, allocator_pb2.ApplyResponse]:
        monkeypatch.setattr(batch_request, "COLUMNAR_MIN", 1 if self.columns else 1_000_000)
        rows = batch_request.parse(request, "me", RequestCache(BEST_FIT), lambda _: None)
        assert isinstance(rows.envelopes, CommandColumns) or not self.columns
        data, result = self.apply_entry(rows.envelopes)
        return data, build_response(self.state, rows, result)


def requests(
    rng: SeededRandom, session: int
) -> Generator[allocator_pb2.ApplyRequest, allocator_pb2.ApplyResponse]:
    """Generate random requests. Send each response back, so that later rows can refer to its grants."""
    alternative = types_pb2.Terms.Alternative(resources={"cpu": 20})
    forms = [
        allocate_request(),
        allocate_request(agent_id="b", resources={"cpu": 700, "memory": 3}, lease_ttl_ms=60_000),
        allocate_request(agent_id="c_1", agent_type="c", duration_ms=9_000, count=2),
        allocate_request(resources={"cpu": 8_000}),
        allocate_request(terms=types_pb2.Terms(alternatives=[alternative])),
    ]
    response, sequence = allocator_pb2.ApplyResponse(), 0
    while True:
        form_count = rng.choice((1, 2, 5))
        operations = rng.choice(((0,), (0,), (-1,), (0, -1)))
        held = list(zip(response.allocation_id, response.fencing_token, strict=True))
        rows = [
            rng.choice(
                [
                    (1 + rng.choice(range(form_count)), 0, 0),
                    *[(rng.choice(operations), *each) for each in held if each[0]],
                ]
            )
            for _ in range(ROWS)
        ]
        form, ids, tokens = zip(*rows, strict=True)
        retried = rng.choice((0, 0, 0, ROWS // 2))
        sequence = max(0, sequence - retried)
        response = yield allocator_pb2.ApplyRequest(
            forms=forms,
            agents=["a_1", "b"],
            form=form,
            agent=[rng.choice((0, 0, 1)) if kind <= 0 else 0 for kind in form],
            allocation_id=ids,
            fencing_token=tokens,
            brief_renewals=rng.choice((True, False)),
            session=[session] * ROWS,
            sequence=range(sequence + 1, sequence + ROWS + 1),
        )
        sequence += ROWS
