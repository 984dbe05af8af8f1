"""The table of write RPCs agrees with the protos and covers the what-if steps."""

import pytest

from raftalloc.api.v1 import simulation_pb2
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.whatif import StepConverter
from raftalloc.server.convert.write_rpcs import WRITE_RPCS
from raftalloc.server.rpc import SERVICES
from tools.support.genesis import new_state

METHODS = [method for service in SERVICES.values() for method in service.methods]
STEPS = [field.name for field in simulation_pb2.WhatIfStep.DESCRIPTOR.fields if field.message_type]
STEPS.remove("edit_prices")  # The worker merges it with the price list.


@pytest.mark.parametrize("request_type", WRITE_RPCS)
def test_row_matches_exactly_one_rpc(request_type):
    (method,) = (each for each in METHODS if each.input_type == request_type.DESCRIPTOR)
    assert "idempotency" in method.input_type.fields_by_name
    assert WRITE_RPCS[request_type].to_response or "index" in method.output_type.fields_by_name


@pytest.mark.parametrize("name", STEPS)
def test_what_if_step_has_a_validating_converter(name):
    step = simulation_pb2.WhatIfStep()
    getattr(step, name).SetInParent()
    if name == "set_queue":  # Every other step has a required field.
        step.set_queue.backfill_depth = -1
    with pytest.raises(InvalidRequest):
        StepConverter(default_policy=BEST_FIT, principal="local").to_envelope(step, new_state())
