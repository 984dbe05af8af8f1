"""`raftalloc price set` warns when it rewrites past bills."""

import pytest

pytestmark = pytest.mark.slow


def test_only_a_change_of_currency_warns_that_nothing_is_converted(cli):
    assert cli("price set cpu=1 --currency USD").stderr == ""
    assert cli("price set cpu=2 --currency usd").stderr == ""
    assert "past bill is converted" in cli("price set --currency EUR").stderr


def test_printed_commands_restore_the_prices_that_an_undated_one_deleted(cli, replica):
    for command in "price set gpu:a100={}", "price set 'llm:tokens={} from openai' --model 'a;b'":
        cli(command.format(3))
        assert cli(command.format(2.5) + " --effective 2026-01-15").stderr == ""
        before = replica.get_prices()
        warning, *remedies = cli(command.format(1)).stderr.splitlines()
        assert "--effective" in warning
        for remedy in remedies:
            cli(remedy.removeprefix("  raftalloc "))
        assert replica.get_prices() == before
