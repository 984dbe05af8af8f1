"""The examples of docs/concepts/money.md."""

from raftalloc.core.model.accounting.costs import Price, SetPrices
from raftalloc.core.model.quotas.periods import COST, budget_unit
from raftalloc.core.model.records import GRANTED
from raftalloc.core.query import views
from tests.concepts.cluster import Cluster
from tests.core.support.commands import code_of


def test_worked_example():
    def figures():
        (budget,) = views.quota(cluster.state, "research").budgets
        amounts = budget.spent, budget.committed, budget.available
        return [round(each / budget_unit(COST)[0], 2) for each in amounts]

    cluster = Cluster("register box --gpu A100:8")
    first = Price("gpu", "", 2 * 10**12)
    cluster.submit(SetPrices((first,), (), ""))
    cluster.run("""
        quota research --budget cost=500/month
        submit gpu=4 --type research --agent trainer --duration 50h
    """)
    assert figures() == [0, 400, 100]
    cluster.run("advance 10h")
    assert figures() == [80, 320, 100]
    cluster.submit(SetPrices((first, Price("gpu", "", 25 * 10**11, cluster.now_ms)), (), ""))
    assert figures() == [80, 400, 20]
    second = cluster.attempt("submit gpu=1 --type research --agent other --duration 9h")
    assert code_of(second) == "BUDGET_EXCEEDED"
    cluster.run("advance 10h")
    cluster.release(*cluster.held_by("trainer"))
    assert figures() == [180, 0, 320]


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
