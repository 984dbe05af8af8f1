"""The limiters of a process share the balances that admit calls during an outage."""

from raftalloc.api.v1.throttle_pb2 import Bill, BudgetBalance, CallPricing, ThrottleCaller
from raftalloc.client.throttle import bill as bills
from raftalloc.client.throttle.cost import ZERO
from raftalloc.client.throttle.credit import Credit, OutagePolicy
from raftalloc.client.throttle.state import LimiterState


def test_answers_of_a_fallback_model_spend_the_requested_models_credit():
    balance = BudgetBalance(budget="cost", left=250, weights=Bill(output_tokens=1))
    policy = OutagePolicy(600)
    requested, answering = Credit(policy), Credit(policy)
    for credit in (requested, answering):
        credit.renew(CallPricing(balances=[balance]))
    caller = ThrottleCaller(name="llm", model="spare")
    fallback = LimiterState(caller, "holder", outage_timeout=0, credit=answering)
    call = bills.from_proto(Bill(requests=1, output_tokens=100))
    admitted = []
    for _ in range(3):
        admitted.append(requested.covers(call, now=0))
        fallback.amend(ZERO, 0, call, is_estimated=False)
    assert admitted == [True, True, False]
