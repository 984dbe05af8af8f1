"""Decide the command that records a call in the audit trail."""

from dataclasses import astuple

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model.cluster.audit import CallRecorded, RecordCall
from raftalloc.core.model.commands import Origin
from raftalloc.core.model.records import DONE, Outcome


def record_call(command: RecordCall, origin: Origin) -> Decision:
    yield CallRecorded(origin.principal, *astuple(command))
    return Outcome(DONE)
