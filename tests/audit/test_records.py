"""Each change shows its principal, time, new value and previous value."""

import csv
import io
import json
from dataclasses import replace

import pytest

from raftalloc.audit.records import RecordFilter
from raftalloc.core.model import commands as c
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.cluster import access
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.throttling import throttle
from tests.audit.support import open_log
from tests.service.support.fakes import cpu_request, node

CPU_2, CPU_8 = (("cpu", 2000),), (("cpu", 8000),)
QUOTA = c.SetQuota("team", "", (("cpu", 4000), ("gpu", 0)))
POOL = pools.SetPool("burst", policy=c.SPREAD)
BIND = access.Bind("carol", "agent", "", "", c.LOW)
TOKEN = access.IssueToken("ab" * 16, "carol", 60_000, "ci")
RESERVE = c.Reserve("a1", "a", "w1", 2, CPU_2, 1_900_000_000_000, 60_000)


def limit(amount):
    rate = throttle.Rate("requests", amount, 60_000, 5)
    return throttle.SetRateLimit("llm", "", throttle.LimitSpec((rate,)))


def prices(picos):
    return costs.SetPrices((costs.Price("cpu", "", picos),), (), "EUR")


CHANGES = {
    "quota": (QUOTA, replace(QUOTA, limits=CPU_8), "limits.cpu: 4 -> 8, limits.gpu: 0 -> (unset)"),
    "quota weight": (QUOTA, replace(QUOTA, weight=2500), "weight: 1 -> 2.5"),
    "quota deleted": (
        QUOTA,
        c.DeleteQuota("team"),
        "deleted; was parent=root limits.cpu=4 limits.gpu=0 weight=1",
    ),
    "queue": (c.SetQueue(depth=2), c.SetQueue(backfill=c.EASY), "backfill: CONSERVATIVE -> EASY"),
    "node": (node("n2", 8), node("n2", 16), "capacity.cpu: 8 -> 16"),
    "node state": (node("n2"), c.Cordon("n2"), "state: READY -> CORDONED"),
    "node removed": (node("n2", 8), c.RemoveNode("n2"), "deleted; was capacity.cpu=8 static=true"),
    "pool": (POOL, replace(POOL, version=-1, policy=c.FGD), "policy: SPREAD -> FGD"),
    "pool deleted": (POOL, pools.DeletePool("burst"), "deleted; was policy=SPREAD"),
    "node moved": (POOL, pools.MoveNodes(("n1",), "burst"), 'pool: "" -> burst'),
    "rate limit": (limit(60), limit(90), "spec.rates.requests/min: 60 -> 90"),
    "price": (prices(4 * 10**10), prices(5 * 10**10), "cpu: 0.04 -> 0.05"),
    "resize": (cpu_request(), c.Resize(1, 1, "a1", CPU_2), "demand.cpu: 1 -> 2"),
    "release": (cpu_request(), c.Release(1, 1, "a1"), "state: ACTIVE -> ENDED, reason=RELEASED"),
    "extension": (
        cpu_request(duration_ms=60_000),
        c.Renew(1, 1, "a1", 60_000),
        "ends: 2027-01-15T08:01:03.000Z -> 2027-01-15T08:02:03.000Z",
    ),
    "reservation": (RESERVE, c.CancelReservation(1), "reason=CANCELLED agent_id=a1 workflow_id=w1; was"),
    "binding": (BIND, replace(BIND, max_priority=c.HIGH), "max_priority: LOW -> HIGH"),
    "unbinding": (BIND, access.Unbind("carol"), "deleted; was role=agent max_priority=LOW"),
    "role": (
        access.SetRole("r", ("view",)),
        access.SetRole("r", ("audit",)),
        'permissions: ["view"] -> ["audit"]',
    ),
    "default role": (
        access.SetDefaultRole("viewer"),
        access.SetDefaultRole("none"),
        "role: viewer -> none",
    ),
    "token": (TOKEN, access.RevokeToken(1), "deleted; was principal=carol expires="),
    "limits": (
        access.SetPrincipalLimits("carol", keys=5),
        access.SetPrincipalLimits("carol", keys=9),
        "keys: 5 -> 9",
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", CHANGES)
def test_change_shows_its_previous_value_after_retention_deleted_the_earlier_event(run, case):
    first, second, summary = CHANGES[case]

    async def scenario():
        async with open_log() as log:
            log.add(node())
            created = log.add(first, by="bob")
            index = log.add(second, by="bob")
            await log.snapshot()
            assert await log.lowest() > created
            return index, log.now_ms, await log.read()

    index, at_ms, records = run(scenario())
    (record,) = [each for each in records if each.summary.startswith(summary)]
    assert (record.log_index, record.at_ms) == (index, at_ms)
    assert (record.principal, record.action) == ("bob", type(second).__name__)
    assert record.previous not in (None, record.value)
    assert TOKEN.digest not in record.to_json()


def test_creation_differs_from_a_previous_value_that_rules_1_did_not_record(run):
    async def scenario():
        async with open_log(rules=1) as log:
            log.add(QUOTA)
            (warning,) = (await log.trail.read(RecordFilter(), None, 10)).warnings
            assert warning.endswith("are not recorded under rules version 1")
            log.add(c.SwitchRules(2), by="root")
            log.add(replace(QUOTA, limits=CPU_8), replace(QUOTA, name="new"))
            (warning,) = (await log.trail.read(RecordFilter(), None, 10)).warnings
            assert warning.endswith("are recorded only from 2027-01-15T08:00:02.000Z")
            return await log.read(RecordFilter(kinds=frozenset(("quota", "cluster"))))

    old, switch, update, new = run(scenario())
    assert old.previous_json == ""
    assert '"previous"' not in old.to_json()
    assert (switch.principal, switch.summary) == ("root", "version: 1 -> 2")
    assert update.previous["limits"] == {"cpu": 4000, "gpu": 0}
    assert new.previous_json == "null"


def test_timers_are_not_attributed_to_the_caller_whose_entry_fired_them(run):
    async def scenario():
        async with open_log() as log:
            log.add(node(cpu=1))
            log.add(cpu_request(lease_ttl_ms=1500))
            log.add(cpu_request("waiter", wait_ms=60_000), by="bob")
            log.add(QUOTA, by="carol")
            log.add(c.MarkLost("n1"), by="local")
            return await log.read(RecordFilter(since_ms=log.now_ms - 1000))

    assert [(each.event, each.principal) for each in run(scenario())] == [
        ("Ended", "system:cluster"),
        ("Granted", "bob"),
        ("QuotaSet", "carol"),
        ("NodeStateChanged", "system:cluster"),
    ]


def test_touching_the_work_of_another_principal_is_a_denial(run):
    async def scenario():
        async with open_log() as log:
            log.add(node(), cpu_request())
            log.add(c.Release(1, 1, "a1"), c.Release(7, 1, "a1"), by="mallory")
            denials = await log.read(RecordFilter(kinds=frozenset(("denial",))))
            return denials, await log.read(RecordFilter(principal="mallory"))

    denials, (denial, rejection) = run(scenario())
    assert denials == [denial]
    assert (denial.action, denial.name, denial.outcome) == ("Release", "1", "denied")
    assert (rejection.kind, rejection.outcome) == ("rejection", "rejected")


@pytest.mark.parametrize(
    "name", ["=1+1", "+1", "-1", "@SUM(A1)", "  =1", "\uff1d1", "\t=1", "\r=1"]
)
def test_names_stay_text_in_spreadsheets_and_terminals(run, name):
    async def scenario():
        async with open_log() as log:
            log.add(node(name + "\u202e\x1b[2J\n"), by=name)
            return (await log.read())[-1]

    record, text = run(scenario()), io.StringIO()
    csv.writer(text, lineterminator="").writerow(record.to_csv_row())
    assert text.getvalue().isprintable()
    assert record.to_json().isascii()
    assert record.to_json().isprintable()
    cells = next(csv.reader([text.getvalue()]))
    assert [cell[0] for cell in (cells[3], cells[7])] in (["'", "'"], ["\\", "\\"])


def test_end_of_a_reservation_has_the_operators_reason(run):
    async def scenario():
        async with open_log() as log:
            log.add(node("n2", 8))
            log.add(RESERVE)
            log.add(c.Terminate(1, "repair"), by="operator")
            return await log.read(RecordFilter(kinds=frozenset(("reservation",)), name="1"))

    ended = run(scenario())[-1]
    assert (ended.event, ended.principal) == ("ReservationEnded", "operator")
    assert "operator_reason=repair" in ended.summary
    assert ended.value["operator_reason"] == "repair"


@pytest.mark.parametrize(
    ("conditions", "names"),
    [
        ({"name": "team"}, ["team"]),
        ({"name_contains": "TEAM"}, ["team", "Team-42", "équipe-team"]),
        ({"name_contains": "2"}, ["Team-42"]),
        ({"name_contains": "ÉQUI"}, ["équipe-team"]),
        ({"name_contains": "m/gp"}, ["llm/gpt"]),
        ({"name_contains": "cpu"}, []),
    ],
)
def test_name_is_exact_and_a_part_matches_in_any_case(run, conditions, names):
    async def scenario():
        async with open_log() as log:
            for name in ("team", "Team-42", "équipe-team"):
                log.add(replace(QUOTA, name=name))
            log.add(limit(60), replace(limit(60), scope="gpt"))
            wanted = RecordFilter(kinds=frozenset(("quota", "rate_limit")), **conditions)
            return await log.read(wanted), await log.export(wanted)

    records, export = run(scenario())
    assert [record.name for record in records] == names
    assert conditions.items() <= json.loads(export.splitlines()[0])["checkpoint"]["filter"].items()
