"""Filters, paging and completeness, and the work that a page costs."""

import asyncio
from dataclasses import replace
from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.audit import catalog
from raftalloc.audit.archive import Archive
from raftalloc.audit.chain import BrokenTrail
from raftalloc.audit.records import RecordFilter
from raftalloc.core.codec import entries
from raftalloc.core.model import commands as c
from raftalloc.errors import Compacted, Unavailable
from raftalloc.service.reads import audit
from tests.audit.support import DEFAULT, START_MS, open_log
from tests.service.support.fakes import cpu_request, node

EVERYTHING = RecordFilter(kinds=frozenset(catalog.KINDS))
QUOTAS = RecordFilter(kinds=frozenset(("quota",)))
FILTERS = (
    DEFAULT,
    QUOTAS,
    RecordFilter(kinds=frozenset(("denial", "node"))),
    RecordFilter(principal="bob"),
    RecordFilter(principal="local"),
    RecordFilter(principal="system:cluster"),
    RecordFilter(name="q1"),
    RecordFilter(name="5"),
    RecordFilter(name_contains="Q"),
    RecordFilter(name_contains="17"),
    RecordFilter(since_ms=START_MS + 20_000, until_ms=START_MS + 70_000, principal="alice"),
    replace(QUOTAS, since_ms=START_MS + 60_000, until_ms=START_MS + 110_000),
    RecordFilter(since_ms=START_MS * 2),
    RecordFilter(until_ms=5),
)


def set_quota(amount, name="q1"):
    return c.SetQuota(name, "", (("cpu", amount),))


def random_entry(rng):
    def envelope():
        command = rng.choice(
            [
                cpu_request(lease_ttl_ms=rng.choice((0, 9000))),
                cpu_request(cpu=10**6),
                c.Renew(number := rng.randint(1, 9), number, "a1"),
                c.Release(number := rng.randint(1, 200), number, "a1"),
                set_quota(rng.randint(1, 9), f"q{rng.randint(1, 3)}"),
            ]
        )
        return c.CommandEnvelope(command, c.Origin(rng.choice(("alice", "bob", "local"))))

    if rng.random() < 0.06:  # Long enough for the fast path.
        return [envelope(), *[c.CommandEnvelope(cpu_request(), c.Origin("bob"))] * 70, envelope()]
    return [envelope() for _ in range(rng.choice((1, 1, 2, 9)))]


def matches(wanted, record):
    return (
        wanted.covers_time(record.at_ms)
        and record.kind in wanted.kinds
        and wanted.principal in ("", record.principal)
        and wanted.name in ("", record.name)
        and wanted.name_contains.lower() in record.name.lower()
    )


@pytest.mark.slow
def test_pages_equal_a_plain_search_across_rules_versions_and_the_archive(
    run, tmp_path, monkeypatch
):
    async def scenario():
        rng = Random(1)
        async with open_log(archive=Archive(tmp_path), rules=1) as log:
            log.add(node(cpu=10_000))
            for step in range(140):
                log.add_entry(random_entry(rng))
                if step == 60:
                    log.add(c.SwitchRules(2))
                if step in (15, 30, 45, 50):
                    await log.snapshot()
            events = sum(len(each.events) for each in log.replica.applied)
            assert await log.lowest() > 40
            with monkeypatch.context() as patch:  # Decode every block into objects.
                patch.setattr(entries, "_LAZY_EVENTS_MIN", 10**9)
                everything = await log.read(EVERYTHING, page_size=10**6)
            assert len({record[:2] for record in everything}) == len(everything) == events
            monkeypatch.setattr(audit, "CALL_WORK", 1500)
            for wanted in FILTERS:
                expected = [record for record in everything if matches(wanted, record)]
                assert expected or wanted in FILTERS[-2:]
                assert await log.read(wanted, page_size=37) == expected, wanted
                assert await log.read(wanted, page_size=37, reverse=True) == expected[::-1], wanted

    run(scenario())


def test_cursor_at_the_end_returns_only_later_records(run):
    async def scenario():
        async with open_log() as log:
            cursor, seen = None, []
            for amount in range(1, 9):
                log.add(set_quota(amount))
                for _ in range(2):
                    page = await log.trail.read(QUOTAS, cursor, 10)
                    cursor = page.position
                    seen += [record.value["limits"]["cpu"] for record in page.records]
            assert seen == list(range(1, 9))

    run(scenario())


def test_response_states_the_start_of_its_complete_range(run):
    async def scenario():
        async with open_log() as log:
            log.add(set_quota(1))
            page = await log.trail.read(DEFAULT, None, 1)
            assert (page.coverage.first_index, page.warnings) == (0, [])
            index = log.add(set_quota(2))
            await log.snapshot()
            later = await log.trail.read(DEFAULT, None, 10)
            assert (later.coverage.first_index, later.coverage.first_ms) == (index, log.now_ms)
            assert "complete only from 2027-01-15T08:00:03.000Z" in later.warnings[0]
            recent = RecordFilter(since_ms=log.now_ms + 1)
            assert (await log.trail.read(recent, None, 10)).warnings == []
            with pytest.raises(Compacted):
                await log.trail.read(DEFAULT, page.position, 10)

    run(scenario())


@pytest.mark.parametrize("reverse", [False, True])
def test_retention_during_a_read_fails_it_instead_of_skipping_records(run, monkeypatch, reverse):
    async def scenario():
        async with open_log() as log:
            for amount in range(1, 40):
                log.add(set_quota(amount))
            await log.engine.wait_stored(log.engine.index)
            monkeypatch.setattr(audit, "STEP_WORK", 1)
            reading = asyncio.create_task(log.trail.read(DEFAULT, None, 100, reverse=reverse))
            await asyncio.sleep(0)
            await log.store.prune(30)
            with pytest.raises(Unavailable):
                await reading

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
def test_search_for_settings_reads_no_block_of_grants(run, monkeypatch, reverse):
    async def scenario():
        async with open_log() as log:
            log.add(node(cpu=10_000), cpu_request(), set_quota(1))
            for _ in range(300):
                log.add(cpu_request())
            log.add(set_quota(2))
            decoded, decode = [], entries.decode_block
            monkeypatch.setattr(entries, "decode_block", lambda b: decoded.append(b) or decode(b))
            assert len(await log.read(replace(QUOTAS, name="q1"), reverse=reverse)) == 2
            assert len(decoded) < 10

    run(scenario())


def test_fruitless_search_returns_early_and_lets_other_tasks_run(run, monkeypatch):
    async def scenario():
        async with open_log() as log:
            for _ in range(600):
                log.add(c.Tick())
            await log.engine.wait_stored(log.engine.index)
            monkeypatch.setattr(audit, "CALL_WORK", 2 * audit.STEP_WORK)
            reading, turns = asyncio.create_task(log.trail.read(FILTERS[3], None, 10)), 0
            while not reading.done():
                turns += 1
                await asyncio.sleep(0)
            assert (reading.result().records, reading.result().has_more) == ([], True)
            assert turns > 2

    run(scenario())


def edit(block):
    return replace(block, entry=block.entry.replace(b"alice", b"alicf"))


DAMAGE = {
    "one byte": (lambda b: [*b[:4], edit(b[4]), *b[5:]], 4),
    "time": (lambda b: [*b[:4], replace(b[4], at_ms=b[4].at_ms + 1), *b[5:]], 4),
    "entry removed": (lambda b: b[:4] + b[5:], 5),
    "two swapped": (lambda b: [*b[:4], b[5], b[4], *b[6:]], 4),
    "tail cut": (lambda b: b[:-1], -1),
}


@pytest.mark.parametrize("case", DAMAGE)
def test_export_names_the_first_damaged_entry_of_the_store(run, case):
    damage, first_bad = DAMAGE[case]

    async def scenario():
        async with open_log() as log:
            for amount in range(1, 8):
                log.add(set_quota(amount))
            blocks = await log.blocks()
            log.overwrite(damage(blocks))
            with pytest.raises(BrokenTrail) as raised:
                await log.export()
            assert raised.value.index == blocks[first_bad].index

    run(scenario())
