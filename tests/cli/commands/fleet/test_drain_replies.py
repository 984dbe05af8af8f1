"""What the replies say when a drain is replaced or cancelled."""

import re


def test_drain_names_the_deadline_and_the_window_that_it_replaces(cli):
    cli("node register a cpu=8")
    cli("submit cpu=1")
    assert "note: the" not in cli("node drain a --deadline 2099-01-01T05:00Z").stderr
    assert "2099-01-01 05:00" in cli("node drain a --deadline 2099-01-01T06:00Z").stderr
    assert "is removed" in cli("node drain a").stderr
    cli("node drain a --start 2099-02-01T02:00Z --duration 1h")
    assert not cli("node drain a --start 2099-02-01T03:00Z --duration 1h").stderr
    note = cli("node drain a --start 2099-02-01T01:00Z --duration 90m").stderr
    assert "2099-02-01 02:00" in note
    assert note.count("is replaced") == 1


def test_uncordon_says_that_migrating_work_stays(cli):
    cli("node register a cpu=8")
    cli("submit cpu=1")
    cli("node register b cpu=8")
    cli("node drain a --deadline 2099-01-01T05:00Z")
    printed = cli("node uncordon a").stdout
    assert re.search(r"\d+ stays, and its replacement \d+ is freed 2099-01-01 05:00", printed)
