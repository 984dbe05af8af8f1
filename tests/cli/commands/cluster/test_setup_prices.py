"""A set-up file changes prices by the rule of `price set`, and `apply` counts what it leaves."""

import json
from pathlib import Path

import pytest

from raftalloc import TokenUsage

pytestmark = pytest.mark.slow


@pytest.fixture
def apply(cli):
    def run(text, options=""):
        """Apply a file twice, and return the first output."""
        Path("setup.yaml").write_text(text)
        printed = cli(f"apply --all setup.yaml {options}").stdout
        assert "no changes" in cli(f"apply --all setup.yaml {options}").stdout
        return printed

    return run


def make_usage(replica):
    replica.set_rate_limit("llm", requests="600/min")
    replica.rate_limiter("llm").acquire().settle(usage=TokenUsage(output=1_000_000))
    replica.analyze_cost()  # It reports the call.


def gpu_prices(replica):
    return [each.micros_per_hour / 1e6 for each in replica.get_prices().rates]


@pytest.mark.parametrize("options", ["", "--prune"])
def test_a_changed_price_leaves_past_bills(cli, replica, apply, options):
    def call():
        replica.rate_limiter("llm").acquire().settle(usage=TokenUsage(output=1_000_000))
        return replica.analyze_cost().total

    def file(price, changes=""):
        return f"prices: {{rates: {{'llm:output_tokens': {price}}}, changes: {{{changes}}}}}"

    cli("limit set llm requests=600/min")
    call()
    apply(file(2), options)
    assert replica.analyze_cost().total == pytest.approx(2), "the first price prices the past"
    printed = apply(file(20), options)
    assert "value: 2 -> 20" in printed
    assert "from: the start -> now" in printed
    assert call() == pytest.approx(22)
    cli("price set llm:output_tokens=5")
    assert "no changes" in apply(file(5), options)
    assert call() == pytest.approx(27)
    apply(file(5, "2020-01-01: {rates: {'llm:output_tokens': 5}}"), options)
    assert replica.analyze_cost().total == pytest.approx(15), "a date corrects the past"


def test_an_export_changes_nothing_and_restores_its_current_prices(cli, replica, apply):
    for words in ("gpu=2", "gpu=5", "llm:input_tokens=1", "llm:tokens=2", "llm:output_tokens=3"):
        cli(f"price set {words}")
    exported = cli("export config").stdout
    assert "no changes" in apply(exported, "--prune")
    cli("price set gpu=99")
    assert "value: 99 -> 5" in apply(exported, "--prune")
    assert gpu_prices(replica) == [2, 5, 99, 5]
    apply("prices: {}", "--prune")
    apply(exported)
    assert cli("export config").stdout == exported


def test_an_undated_price_before_a_past_change_is_skipped_with_a_note(cli, replica, apply):
    table = "{rates: {gpu: %s}, changes: {2020-06-01: {rates: {gpu: 3}}}}"
    apply("prices: {rates: {gpu: 1}}")
    Path("setup.yaml").write_text("prices: " + table % 2)
    Path("rates.yaml").write_text(table % 2)
    for command in ("apply --all setup.yaml", "price set --rates rates.yaml"):
        assert cli(command).stderr.count("is not applied") == 1
        assert gpu_prices(replica) == [1, 3]
    assert "no changes" in apply("prices: " + table % 2, "--prune")


def test_a_new_class_with_a_history_is_applied(replica, apply):
    apply("prices: {rates: {gpu: 2}}")
    make_usage(replica)
    apply(
        "prices: {rates: {gpu: 2, 'gpu:h100': 5}, changes: {2020-12-01: {rates: {'gpu:h100': 4}}}}"
    )
    assert gpu_prices(replica) == [2, 4]


def test_an_unchanged_file_keeps_a_dated_price_until_it_is_pruned_or_edited(cli, replica, apply):
    text = "prices: {rates: {gpu: %s}}"
    apply(text % 2)
    cli("price set gpu=2.2 --effective 2020-01-01")
    assert "no changes" in apply(text % 2)
    apply(text % 3)
    apply(text % 2)
    assert gpu_prices(replica) == [2, 2.2, 3, 2]
    cli("price set gpu=2.4 --effective now")
    assert "no changes" in apply(text % 2)
    apply(text % 2, "--prune")
    assert gpu_prices(replica) == [2, 2.2, 3, 2, 2.4, 2]


def test_a_file_sets_and_prunes_a_discount(cli, replica, apply):
    make_usage(replica)
    apply("prices: {token_rates: {llm: {list: openai}}, discounts: {llm: 12.5%}}")
    assert json.loads(cli("export config --json").stdout)["prices"]["discounts"] == {"llm": "12.5%"}
    assert "delete prices.discounts.llm" in apply("prices: {}", "--prune")
    rates = replica.get_prices().token_rates
    assert [(each.dimension, each.is_ended) for each in rates] == [
        ("discount", False),
        ("discount", True),
        ("list", False),
    ]


def test_a_past_date_in_a_file_prints_the_old_and_the_new_total(cli, replica, apply):
    apply("prices: {rates: {'llm:output_tokens': 2}}")
    make_usage(replica)
    Path("setup.yaml").write_text(
        "prices: {changes: {2020-01-01: {rates: {'llm:output_tokens': 3}}}}"
    )
    assert "was 2.00, and is now 3.00" in " ".join(cli("apply --all setup.yaml").stderr.split())


def test_pruning_the_zone_says_that_budgets_move(cli, apply):
    apply("prices: {timezone: Asia/Tokyo, rates: {gpu: 1}}")
    Path("setup.yaml").write_text("prices: {rates: {gpu: 1}}")
    assert "budgets" not in cli("diff --all setup.yaml").stderr
    for command in ("diff", "apply"):
        warning = cli(f"{command} --all setup.yaml --prune").stderr
        assert "budgets and billing months move from Asia/Tokyo to UTC" in warning


def test_a_bare_date_names_the_price_that_a_file_dated(cli, replica, apply):
    text = "prices: {timezone: Europe/Berlin, changes: {2099-02-01: {rates: {gpu: %s}}}}"
    apply(text % 30)
    printed = cli("price set gpu=3 --effective 2099-02-01").stdout
    assert "Effective time: 2099-02-01T00:00:00Z." in printed
    assert "no changes" in apply(text % 3)
    cli("price set gpu=5 --effective 2099-01-31T23:00:00Z")
    assert gpu_prices(replica) == [5, 3]
    replica.update_prices({"gpu": 4}, effective="2099-02-01")
    assert gpu_prices(replica) == [4, 4]
    cli("price delete gpu --effective 2099-02-01")
    assert gpu_prices(replica) == []


def test_an_unchanged_date_in_a_file_corrects_nothing(cli, replica, apply):
    text = "prices: {rates: {gpu: 2}, changes: {2020-01-01: {rates: {gpu: 3}}}}"
    apply(text)
    cli("price set gpu=4")
    apply(text.replace("prices: {", "prices: {currency: USD, "))
    assert gpu_prices(replica) == [2, 3, 4, 3]


def test_a_change_from_now_does_not_undo_a_later_scheduled_one(cli, replica, apply):
    apply("prices: {rates: {gpu: 2}}")
    apply("prices: {rates: {gpu: 20}}")
    cli("price set gpu=3 --effective now")
    exported = json.loads(cli("export config --json").stdout)["prices"]
    latest = dict([list(exported["changes"].items())[-1]])
    assert "no changes" in apply(json.dumps({"prices": {"rates": {"gpu": 20}, "changes": latest}}))


def test_prune_deletes_omitted_names_and_scheduled_changes(cli, replica, apply):
    for words in ("gpu=2 cpu=1", "gpu=3 cpu=7", "gpu=4 --effective 2099-01-01"):
        cli(f"price set {words}")
    apply("prices: {rates: {gpu: 3}}", "--prune")
    assert gpu_prices(replica) == [2, 3]


def test_apply_counts_what_only_prune_would_delete(cli, apply):
    text = "limits: {teams: {a: {cpu: 1}, b: {cpu: 1}}}\nbindings: {x: viewer, y: viewer}"
    apply(text)
    assert "already matches" in apply(text)
    smaller = text.replace(", b: {cpu: 1}", "").replace(", y: viewer", "")
    printed = apply(smaller)
    assert "omits 2 objects that only --prune would delete" in printed
    assert "already matches" not in printed
    assert json.loads(cli("diff --all setup.yaml --json").stdout) == {"changes": [], "omitted": 2}
    assert "2 changes made" in apply(smaller, "--prune")
    assert "already matches" in apply(smaller)
