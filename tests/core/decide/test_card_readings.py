"""A withheld card is judged by what appeared or grew during the lost grant."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Terminate
from raftalloc.core.model.fleet.cards import UNLISTED, CardFill, CardProcess, ReportCards
from raftalloc.core.model.rules import RULES_13, RULES_14
from raftalloc.core.state.card_uses import ENDED_USES_MAX, LIVE_USES_MAX
from raftalloc.service.leader import card_reports, heartbeats
from raftalloc.service.leader.card_reports import CardReports
from tests.core.support.card_world import JOB_TERMS
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

SERVER = CardProcess(10, 200, name="ollama")
JOB = CardProcess(7, 300, name="train")
NEIGHBOUR = CardProcess(8, 125, name="other")
DESKTOP = CardProcess(3, 300, only_draws=True)


class Card:
    """A node with one card. Each step takes a second."""

    def __init__(self, *processes, unlisted=0, **options):
        self.harness = Harness(node("n", ("T4",), cpu=4_000), **options)
        self.read(*processes, unlisted=unlisted)

    def reading(self, *processes, unlisted=0, works=False, age_ms=0):
        self.harness.advance(1_000)
        listed = CardProcess(UNLISTED, unlisted), *processes
        fill = CardFill(0, processes=listed, is_working=works)
        return ReportCards("n", (fill,), self.harness.now_ms - age_ms, 600_000)

    def read(self, *processes, **values):
        """Log a reading, and return the units that are still withheld."""
        self.harness.submit(self.reading(*processes, **values))
        return self.withheld

    def read_sum(self, units):
        report = replace(self.reading(), cards=(CardFill(0, units, "process 10 (ollama)"),))
        self.harness.submit(report)
        return self.withheld

    def grant(self, agent="a", gpu=1_000, **settings):
        self.harness.advance(1_000)
        self.harness.submit(allocate(agent, gpu=gpu, **settings))
        return self.harness.state.next_id - 1

    def lose(self, allocation_id):
        self.harness.submit(Terminate(allocation_id, "test"))

    def resize(self, allocation_id, **amounts):
        self.harness.advance(1_000)
        table = self.harness.state.allocations
        token = table.get(table.row(allocation_id), "token")
        self.harness.submit(commands.Resize(allocation_id, token, "a", tuple(amounts.items())))

    @property
    def withheld(self):
        return self.harness.state.fleet.withheld_units(0, 0)

    @property
    def process(self):
        return self.harness.state.fleet.withheld_cards(0)[0].process


@pytest.mark.parametrize(
    ("processes", "values", "process"),
    [
        ((SERVER,), {"works": True}, None),
        ((replace(SERVER, units=201),), {"works": True, "unlisted": 5}, None),
        ((SERVER, replace(JOB, units=150)), {}, "process 7 (train)"),
        ((replace(JOB, units=150),), {}, "process 7 (train)"),
        ((replace(SERVER, units=320),), {}, "process 10 (ollama)"),
        ((replace(SERVER, units=290),), {}, None),
        ((SERVER, replace(JOB, units=20)), {}, None),
        ((SERVER, replace(JOB, units=20)), {"works": True}, "process 7 (train)"),
        ((SERVER, DESKTOP), {"works": True}, None),
        ((SERVER, replace(DESKTOP, units=600)), {}, "process 3"),
        ((SERVER,), {"unlisted": 300}, ""),
    ],
    ids=[
        "server",
        "noise",
        "job",
        "job instead of the server",
        "grown",
        "grown a little",
        "small and idle",
        "small and working",
        "desktop",
        "renderer",
        "hidden job",
    ],
)
def test_only_added_work_keeps_a_card_beside_a_server(processes, values, process):
    card = Card(SERVER)
    card.lose(card.grant())
    assert card.read(*processes, **values) == (0 if process is None else 1_000)
    assert process is None or card.process == process


def test_memory_without_ids_is_compared_with_its_lowest_reading():
    card = Card(unlisted=600)
    grant = card.grant()
    card.read(unlisted=160)
    card.lose(grant)
    assert (card.read(unlisted=500), card.read(unlisted=170)) == (1_000, 0)


def test_agent_that_is_upgraded_during_a_grant_does_not_blame_the_server():
    card = Card()
    card.read_sum(200)
    card.lose(card.grant())
    assert (card.read_sum(500), card.process) == (1_000, "")
    assert (card.read(SERVER, JOB), card.read(SERVER)) == (1_000, 0)


def test_reading_that_is_logged_after_the_loss_can_still_precede_the_grant():
    card = Card()
    card.lose(card.grant())
    assert (card.read(SERVER, age_ms=1_500), card.read(SERVER)) == (1_000, 0)


@pytest.mark.parametrize("is_read_between", [True, False])
def test_consecutive_grants_share_the_first_reading(is_read_between):
    card = Card()
    card.harness.release(card.grant())
    if is_read_between:
        card.read(JOB)
    card.lose(card.grant())
    assert (card.read(JOB), card.read()) == (1_000, 0)


def test_server_that_starts_between_two_grants_is_not_the_holders():
    card = Card()
    card.harness.release(card.grant())
    card.read(JOB)
    card.read(JOB, SERVER)
    card.lose(card.grant())
    assert (card.read(JOB, SERVER), card.read(SERVER)) == (1_000, 0)


def test_memory_that_another_holder_left_does_not_count():
    card = Card()
    card.harness.release(card.grant("other"))
    card.read(JOB)
    card.lose(card.grant())
    assert card.read(JOB) == 0


@pytest.mark.parametrize("is_read_between", [True, False])
def test_cache_counts_after_other_holders_have_had_the_card(is_read_between):
    card = Card()
    card.harness.release(card.grant())
    if is_read_between:
        card.read(JOB)
    for number in range(2 * ENDED_USES_MAX if is_read_between else 1):
        card.harness.release(card.grant(f"b{number}"))
    card.read(JOB)
    card.lose(card.grant())
    assert (card.read(JOB, works=True), card.read()) == (1_000, 0)


@pytest.mark.parametrize("loser", [0, 1])
def test_caches_of_two_workers_with_one_agent_id_both_count(loser):
    card = Card()
    first = card.grant("a", 500)
    card.read(JOB)
    second = card.grant("a", 500)
    card.harness.release(first)
    card.read(JOB)
    card.read(JOB, NEIGHBOUR)
    card.harness.release(second)
    card.read(JOB, NEIGHBOUR)
    card.lose([card.grant("a", 500), card.grant("a", 500)][loser])
    assert (card.read(JOB, NEIGHBOUR, works=True), card.read(NEIGHBOUR)) == (500, 0)


@pytest.mark.parametrize("has_ids", [True, False])
def test_resident_that_grew_a_little_during_a_released_grant_is_not_the_holders(has_ids):
    def read(units):
        return card.read(replace(SERVER, units=units)) if has_ids else card.read(unlisted=units)

    card = Card()
    read(200)
    card.harness.release(card.grant())
    read(205)
    read(400)
    card.lose(card.grant())
    assert read(400) == 0


def test_small_cache_without_process_ids_counts_against_the_next_grant():
    card = Card()
    card.harness.release(card.grant())
    card.read(unlisted=90)
    card.lose(card.grant())
    assert (card.read(unlisted=90, works=True), card.read()) == (1_000, 0)


@pytest.mark.parametrize("is_read_between", [True, False])
@pytest.mark.parametrize("jobs", [(0,), (1,), (0, 1)])
def test_job_shares_no_process_with_another_grant_of_its_agent(jobs, is_read_between):
    first, second = ({"terms": JOB_TERMS} if number in jobs else {} for number in range(2))
    card = Card()
    grant = card.grant(**first)
    card.read(SERVER, NEIGHBOUR)
    card.harness.release(grant)
    if is_read_between:
        card.read(SERVER)
    card.lose(card.grant(**second))
    assert (card.read(SERVER, JOB), card.read(SERVER)) == (1_000, 0)


def test_unlisted_memory_of_the_last_job_does_not_hide_the_next_ones():
    card = Card(unlisted=150)
    grant = card.grant(terms=JOB_TERMS)
    card.read(unlisted=800)
    card.harness.release(grant)
    card.lose(card.grant("b", terms=JOB_TERMS))
    assert (card.read(unlisted=800), card.read(unlisted=150)) == (1_000, 0)


def test_card_that_a_resize_adds_is_compared_with_the_reading_before_the_resize():
    card = Card()
    grant = card.harness.state.next_id
    card.harness.submit(allocate("a", cpu=1_000))
    card.read(SERVER)
    card.resize(grant, cpu=1_000, gpu=1_000)
    card.lose(grant)
    assert (card.read(SERVER, JOB), card.read(SERVER)) == (1_000, 0)


def test_card_that_a_resize_keeps_is_compared_with_the_reading_before_the_grant():
    card = Card.__new__(Card)
    card.harness = Harness(node("n", ("T4", "T4")))
    card.read()
    grant = card.grant()
    late = card.reading(JOB)
    card.resize(grant, gpu=2_000)
    card.harness.submit(late)
    card.lose(grant)
    assert (card.read(JOB), card.read()) == (1_000, 0)


def test_card_counts_as_having_been_empty_at_the_upgrade():
    card = Card.__new__(Card)
    card.harness = Harness(node("n", ("T4",)), rules=RULES_13)
    card.read_sum(200)
    first, second = card.grant("a", 500), card.grant("b", 500)
    card.lose(first)
    card.harness.submit(commands.SwitchRules(RULES_14))
    card.lose(second)
    assert (card.read(SERVER), card.read()) == (1_000, 0)


@pytest.mark.parametrize("is_neighbour_first", [True, False])
def test_share_stays_withheld_while_its_process_lives(is_neighbour_first):
    card = Card()
    card.grant("b", 500)
    if is_neighbour_first:
        card.read(NEIGHBOUR)
    card.lose(card.grant("a", 500))
    assert card.read(JOB, NEIGHBOUR, works=True) == 500
    assert card.process == "process 7 (train)" + " or process 8 (other)" * (not is_neighbour_first)
    assert card.read(NEIGHBOUR, works=True) == 0


@pytest.mark.parametrize(("units", "withheld"), [(625, 0), (630, 500)])
def test_neighbour_may_exceed_its_share_by_a_quarter(units, withheld):
    card = Card()
    card.grant("b", 500)
    card.lose(card.grant("a", 500))
    assert card.read(replace(NEIGHBOUR, units=units)) == withheld


@pytest.mark.parametrize("has_died", [True, False])
def test_share_returns_beside_a_neighbour_with_two_processes(has_died):
    card, workers = Card(), (NEIGHBOUR, replace(NEIGHBOUR, pid=9))
    card.grant("b", 500)
    grant = card.grant("a", 500, lease_ttl_ms=5_000)
    card.read(JOB, *workers)
    if has_died:
        card.read(*workers)
        card.harness.advance(5_000)
    else:
        card.lose(grant)
        card.read(JOB, *workers)
    assert (card.withheld, card.read(*workers)) == (500, 0)


def test_neighbour_that_finishes_does_not_return_a_lost_share():
    card, third = Card(), replace(NEIGHBOUR, pid=9)
    card.grant("b", 500)
    finishing, grant = card.grant("c", 200), card.grant("a", 300)
    card.read(JOB, NEIGHBOUR, third)
    card.lose(grant)
    card.harness.release(finishing)
    assert (card.read(JOB, NEIGHBOUR), card.read(NEIGHBOUR)) == (300, 0)


def test_records_of_a_card_are_bounded_and_end_with_its_work():
    card = Card()
    grants = [card.grant(f"a{number}", 10) for number in range(2 * LIVE_USES_MAX)]
    card.read(JOB)
    assert len(card.harness.state.fleet.card_watches[0].uses) == LIVE_USES_MAX
    card.harness.release(*grants)
    assert len(card.harness.state.fleet.card_watches[0].uses) < LIVE_USES_MAX
    card.read()
    assert not card.harness.state.fleet.card_watches[0].uses


def test_batch_that_grants_and_releases_a_card_leaves_its_reading():
    card = Card()
    first, token = card.harness.state.next_id, card.harness.state.token + 1
    pairs = [
        (allocate("a", gpu=1_000), commands.Release(first + n, token + n, "a")) for n in range(20)
    ]
    card.harness.submit(*(each for pair in pairs for each in pair))
    card.read(JOB)
    card.lose(card.grant())
    assert card.read(JOB) == 1_000


def send(card, reports, *processes):
    """Pass a reading through the leader, and return how many reports it logs."""
    reports.record(card.harness.state, card.reading(*processes), card.harness.now_ms)
    due = reports.pop_due(card.harness.now_ms / 1000)
    card.harness.submit(*due, commands.Tick())
    return len(due)


def test_leader_logs_a_change_when_a_grant_follows_it():
    card, reports = Card(), CardReports()
    assert send(card, reports, SERVER) == send(card, reports, SERVER) == 0
    card.lose(card.grant())
    assert (send(card, reports, SERVER), card.withheld) == (2, 0)


def test_leader_logs_a_free_cards_change_at_the_routine_pace_and_a_jobs_never():
    card, reports = Card(), CardReports()
    card.harness.advance(heartbeats.NODE_INTERVAL_MS)
    assert [send(card, reports, SERVER) for _ in range(2)] == [1, 0]
    card.grant()
    for units in 300, 700, 700, 200:
        card.harness.advance(heartbeats.NODE_INTERVAL_MS)
        assert send(card, reports, SERVER, replace(JOB, units=units)) == 0


def test_leader_logs_no_processes_under_rules_13():
    harness, reports = Harness(node("n", ("T4",)), rules=RULES_13), CardReports()
    fill = CardFill(0, 300, "process 7", (JOB,), is_working=True)
    reports.record(harness.state, ReportCards("n", (fill,), 0, 600_000), harness.now_ms)
    assert [each.cards for each in reports.pop_due(0)] == [(CardFill(0, 300, "process 7"),)]


def test_leader_splits_many_reports_between_entries(monkeypatch):
    monkeypatch.setattr(card_reports, "ITEMS_MAX", 2)
    harness, reports = Harness(*(node(name, ("T4",)) for name in "abc")), CardReports()
    for name in "abc":
        reports.record(harness.state, ReportCards(name, (CardFill(0),), 0, 600_000), 0)
    assert [len(reports.pop_due(0)) for _ in range(3)] == [2, 1, 0]
