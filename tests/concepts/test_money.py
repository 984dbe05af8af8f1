"""The examples of docs/concepts/money.md."""

from raftalloc.core.model.records import GRANTED
from tests.concepts.cluster import Cluster
from tests.core.support.commands import code_of


def test_request_must_fit_the_rest_of_the_budget():
    """A team has 100 GPU-hours a month. It runs 4 GPUs for 20 hours, which leaves 20 GPU-hours. A request
    for 4 GPUs for 6 hours is now rejected with `BUDGET_EXCEEDED`, and one for 4 hours is granted.
    """
    submit = "submit gpu=4 --agent compliance-0"
    cluster = Cluster(f"""
        register box cpu=4 --gpu A100:4
        quota compliance --budget gpu=100h/month
        {submit} --duration 20h
        advance 20h
    """)
    assert code_of(cluster.attempt(f"{submit} --duration 6h")) == "BUDGET_EXCEEDED"
    assert cluster.attempt(f"{submit} --duration 4h").status == GRANTED
