"""The requests and output of `raftalloc events`, with scripted responses."""

import json

import pytest

from raftalloc.api.v1 import (
    admin_pb2,
    events_pb2,
    usage_pb2,
)
from raftalloc.cli.output import Exit
from raftalloc.core.model.quantities import BASE_KINDS


def test_events_are_read_page_by_page_until_the_limit(fake_cluster, raftalloc):
    def page(sent):
        created = [
            events_pb2.Event(index=sent.from_index, sequence=row, type="Ended", detail_json="{}")
            for row in range(2)
        ]
        return events_pb2.ReadResponse(
            events=created, next_index=sent.from_index + 1, head_index=3, lowest_index=1
        )

    fake_cluster.respond("Read", page)
    lines = raftalloc("events", "read", "--from", "1", "--json").stdout.splitlines()
    assert [json.loads(line)["index"] for line in lines] == [1, 1, 2, 2, 3, 3]
    limited = raftalloc("events", "read", "--from", "1", "--limit", "3", "--json").stdout
    assert len(limited.splitlines()) == 3


def paged_log(*indices: int, head: int):
    """Return a Read handler for `head` entries, of which only `indices` have an event."""

    def page(sent):
        last = min(sent.from_index + sent.page_size - 1, head)
        created = [
            events_pb2.Event(index=index, type="Ended", detail_json="{}")
            for index in indices
            if sent.from_index <= index <= last
        ]
        return events_pb2.ReadResponse(
            events=created, next_index=last + 1, head_index=head, lowest_index=1
        )

    return page


def test_bookkeeping_events_are_shown_only_on_request(fake_cluster, raftalloc):
    def read(sent: events_pb2.ReadRequest) -> events_pb2.ReadResponse:
        names = sent.filter.types or ("SessionOpened", "Granted", "Answered", "Ended")
        created = [
            events_pb2.Event(index=1, sequence=row, type=name, detail_json="{}")
            for row, name in enumerate(names)
        ]
        return events_pb2.ReadResponse(events=created, next_index=2, head_index=1, lowest_index=1)

    def printed(*words: str) -> list[str]:
        lines = raftalloc("events", *words, "--json").stdout.splitlines()
        return [json.loads(line)["type"] for line in lines]

    fake_cluster.respond("Read", read)
    bookkeeping = events_pb2.Event(index=2, type="Answered", detail_json="{}")
    response = events_pb2.WatchResponse(events=[bookkeeping], index=2)
    fake_cluster.stream("Watch", [response, KeyboardInterrupt()])
    assert printed("read") == ["Granted", "Ended"]
    assert printed("read", "--limit", "1") == ["Granted"]
    assert printed("read", "--type", "Answered") == ["Answered"]
    assert printed("read", "--all") == ["SessionOpened", "Granted", "Answered", "Ended"]
    assert printed("tail") == ["Granted", "Ended"]
    assert printed("tail", "-n", "1", "--all") == ["Ended", "Answered"]


def test_tail_shows_the_latest_events_and_follows(fake_cluster, raftalloc):
    fake_cluster.respond("Status", admin_pb2.StatusResponse(stored_index=50, lowest_index=1))
    fake_cluster.respond("Read", paged_log(41, 47, 48, 50, head=50))
    ended = events_pb2.Event(index=51, type="Ended", detail_json='{"reason": "RELEASED"}')
    response = events_pb2.WatchResponse(events=[ended], index=51)
    fake_cluster.stream("Watch", [response, KeyboardInterrupt()])
    result = raftalloc("events", "tail", "-n", "3", "--type", "Ended", "--agent", "a", "--json")
    assert result.exit_code == Exit.INTERRUPTED
    assert [json.loads(line)["index"] for line in result.stdout.splitlines()] == [47, 48, 50, 51]
    sent = fake_cluster.only_request("Watch")
    assert sent.from_index == 51
    assert (list(sent.filter.types), sent.filter.agent_id) == (["Ended"], "a")


def test_tail_skips_entries_without_events(fake_cluster, raftalloc):
    fake_cluster.respond("Status", admin_pb2.StatusResponse(stored_index=2000, lowest_index=1))
    fake_cluster.respond("Read", paged_log(3, 700, head=2000))
    fake_cluster.stream("Watch", [KeyboardInterrupt()])
    printed = raftalloc("events", "tail", "-n", "2", "--json").stdout
    assert [json.loads(line)["index"] for line in printed.splitlines()] == [3, 700]


def test_history_of_all_agents_states_its_period_and_gaps(fake_cluster, raftalloc):
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse(at_ms=4_000_000_000_000))
    row = events_pb2.HistoryResponse.Row(
        allocation_id=7, agent_id="=cmd", resources={"cpu": 2000}, granted_ms=1000, index=3
    )
    row.periods.add(start_ms=1000)
    page = events_pb2.HistoryResponse(rows=[row], to_ms=9000, complete_from_ms=5000)
    fake_cluster.respond("History", page)
    result = raftalloc("events", "history", "--since", "2d", "--until", "1d")
    [request] = fake_cluster.requests("History")
    assert (request.agent_id, request.to_ms - request.from_ms) == ("", 86_400_000)
    assert raftalloc("events", "history", "--since", "1d", "--until", "2d").exit_code == Exit.USAGE
    result = raftalloc("events", "history")
    assert "ended before 1970-01-01 00:00:05.000Z may be missing" in result.stderr
    assert "`raftalloc audit log --until 1970-01-01T00:00:05.000Z`" in result.stderr
    assert "cpu=2 ?" in result.stdout
    assert "Complete from 1970-01-01 00:00:05.000Z" in result.stdout
    assert raftalloc("events", "history", "--csv").stdout.splitlines()[1] == (
        "7,'=cmd,,,,cpu=2,0,1970-01-01T00:00:01.000Z,,,3,,"
        "1970-01-01T00:00:09.000Z,1970-01-01T00:00:05.000Z,false,false,,,,,false,,"
        "1970-01-01T00:00:01.000Z," + ",," * len(BASE_KINDS)
    )


def test_history_since_accepts_durations_and_times(fake_cluster, raftalloc):
    now = 4_000_000_000_000
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse(at_ms=now))
    row = events_pb2.HistoryResponse.Row(
        allocation_id=7, granted_ms=1000, ended_ms=3500, end_reason="RELEASED"
    )
    row.periods.add(start_ms=1000, end_ms=3500, end_reason="RELEASED")
    fake_cluster.respond("History", events_pb2.HistoryResponse(rows=[row]))
    for since in ("24h", "-24h", "2096-10-01T07:06:40Z"):
        result = raftalloc("events", "history", "--agent", "a", "--since", since)
        assert fake_cluster.requests("History")[-1].from_ms == now - 86_400_000
    assert "2.5s" in result.stdout
    assert "RELEASED" in result.stdout


def test_timeline_joins_pages_in_order_and_says_what_is_missing(fake_cluster, raftalloc):
    def page(sent):
        indices, before = {0: ([9, 8], 8), 8: ([], 5), 5: ([3], 0)}[sent.page_before]
        events = [
            {"index": each, "type": "Preempting", "detail_json": '{"preemptor": 7}'}
            for each in indices
        ]
        return events_pb2.TimelineResponse(
            events=events, next_page_before=before, complete_from_ms=5000
        )

    fake_cluster.respond("Timeline", page)
    expired = "before 1970-01-01 00:00:05.000Z are no longer kept"
    for limit, indices, note in (
        ("0", [3, 8, 9], expired),
        ("3", [3, 8, 9], expired),
        ("2", [8, 9], "showing the latest 2"),
    ):
        result = raftalloc("events", "timeline", "-w", "w", "--limit", limit, "--json")
        assert [json.loads(line)["index"] for line in result.stdout.splitlines()] == indices
        assert note in result.stderr
        assert "waits for rate limits are not included" in result.stderr
    assert "for 7" in raftalloc("events", "timeline", "-a", "a").stdout
    first, *_, last = fake_cluster.requests("Timeline")
    assert (first.workflow_id, last.agent_id) == ("w", "a")
    assert raftalloc("events", "timeline").exit_code == Exit.USAGE


class DenseLog:
    """A Read handler for `busy` entries of 300 events, then empty ones. It counts the events sent."""

    def __init__(self, *, busy: int, head: int) -> None:
        self.busy = busy
        self.head = head
        self.sent = 0

    def __call__(self, request: events_pb2.ReadRequest) -> events_pb2.ReadResponse:
        page = events_pb2.ReadResponse(head_index=self.head, lowest_index=1)
        page.next_index = self.head + 1
        for index in range(request.from_index, self.busy + 1)[: request.page_size]:
            for row in range(300):
                page.events.add(index=index, sequence=row, type="Ended", detail_json="{}")
            page.next_index = index + 1
            if 0 < request.events_max <= len(page.events):
                break
        self.sent += len(page.events)
        return page


def positions(result) -> list[tuple[int, int]]:
    events = map(json.loads, result.stdout.splitlines())
    return [(each["index"], each["sequence"]) for each in events]


def test_read_fetches_few_more_events_than_it_prints(fake_cluster, raftalloc):
    log = DenseLog(busy=600, head=600)
    fake_cluster.respond("Read", log)
    printed = positions(raftalloc("events", "read", "--from", "1", "--json"))
    assert printed == [(1, row) for row in range(100)]
    assert log.sent < 1_500


@pytest.mark.parametrize(("idle", "count"), [(0, 10), (130, 10), (1_100, 10), (130, 1_400)])
def test_tail_fetches_few_more_events_than_it_prints(fake_cluster, raftalloc, idle, count):
    log = DenseLog(busy=600, head=600 + idle)
    fake_cluster.respond("Status", admin_pb2.StatusResponse(stored_index=600, lowest_index=1))
    fake_cluster.respond("Read", log)
    fake_cluster.stream("Watch", [KeyboardInterrupt()])
    printed = positions(raftalloc("events", "tail", "-n", str(count), "--json"))
    assert printed == [(index, row) for index in range(595, 601) for row in range(300)][-count:]
    assert log.sent < 20_000
