"""Programs that keep their set-up in a file."""

import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from raftalloc import SyncResourceManager
from tests.compat.programs.support import bill, command, gives, spent, use_tokens

FLEET = """
nodes:
  gpu-1: {cpu: 64, memory: 512Gi, gpu: 4, gpu_model: A100, attributes: {zone: eu}}
limits:
  teams:
    research: {cpu: 32, budgets: {cost: 500/month}, workflow_budgets: {cost: 5}}
rate_limits:
  llm: {requests: [500/min, 10000/day]}
reservations:
  nightly: {agent_type: research, resources: {cpu: 8}, cron: 0 2 * * *, duration: 2h}
prices:
  rates: {cpu: 0.04}
  token_rates: {llm: {input_tokens: 2}}
bindings:
  worker: [{role: agent, quota: research}]
"""


def apply(manager, text, **options):
    Path("fleet.yaml").write_text(text)
    return manager.apply_config("fleet.yaml", **options)


@gives({"changes": 0, "budget": 2, "bill": 2}, embedded=True)
def second_apply_changes_nothing(manager):
    apply(manager, FLEET)
    use_tokens(manager, input_tokens=1_000_000)
    changes = apply(manager, FLEET)
    return {
        "changes": len(changes),
        "budget": spent(manager),
        "bill": bill(manager, quota="research"),
    }


@gives(0, embedded=True)
def applying_an_export_changes_nothing(manager):
    apply(manager, FLEET)
    return len(apply(manager, manager.export_config(), prune=True))


@gives([2, 3], embedded=True, only_alone=True)
def file_prices_the_past_and_corrects_it_by_date(manager):
    manager.set_rate_limit("llm", requests="600/min")
    use_tokens(manager, input_tokens=1_000_000)
    prices = "prices:\n  token_rates: {llm: {input_tokens: 2}}\n"
    apply(manager, prices)
    first = bill(manager)
    apply(manager, prices + "  changes: {2020-01-01: {token_rates: {llm: {input_tokens: 3}}}}")
    return first, bill(manager)


@gives({"acme": True, "bolt": False}, embedded=True)
def quota_and_binding_are_pruned_together(manager):
    def describe(*customers):
        teams = ", ".join(f"{name}: {{cpu: 4}}" for name in customers)
        bindings = ", ".join(f"{name}: [{{role: agent, quota: {name}}}]" for name in customers)
        return f"limits: {{teams: {{{teams}}}}}\nbindings: {{{bindings}}}"

    apply(manager, describe("acme", "bolt"))
    apply(manager, describe("acme"), prune=True)
    exported = manager.export_config().partition("former_principals")[0]
    return {name: name in exported for name in ("acme", "bolt")}


def describe_lab(*, price=2, cores=4):
    return f"prices: {{rates: {{gpu: {price}}}}}\nlimits: {{teams: {{lab: {{cpu: {cores}}}}}}}"


def list_gpu_prices(manager):
    """Return the history of the price, oldest first."""
    rates = sorted(manager.get_prices().rates, key=lambda each: each.effective_ms)
    return [each.micros_per_hour / 1e6 for each in rates if each.kind == "gpu"]


def now():
    return datetime.now(UTC)  # noqa: TID251 - the replica dates prices by the system's clock


def raise_price(manager):
    """Schedule a rise to 2.2, and wait until it is in force."""
    manager.update_prices({"gpu": 2.2}, effective=now() + timedelta(seconds=0.1))
    time.sleep(0.2)


@gives(2.2, embedded=True)
def unchanged_file_keeps_a_dated_price(manager):
    apply(manager, describe_lab())
    raise_price(manager)
    apply(manager, describe_lab(cores=8))
    return list_gpu_prices(manager)[-1]


@gives(2.2, heavy=True)
def restart_keeps_a_dated_price(_):
    Path("fleet.yaml").write_text(describe_lab())
    with SyncResourceManager(config_path="fleet.yaml", data_dir="data") as manager:
        raise_price(manager)
    with SyncResourceManager(config_path="fleet.yaml", data_dir="data") as manager:
        return list_gpu_prices(manager)[-1]


@gives(2.2, heavy=True)
def apply_command_keeps_a_dated_price(manager):
    Path("fleet.yaml").write_text("prices: {rates: {gpu: 2}}")
    command("apply --all --yes -f fleet.yaml")
    command(f"price set gpu=2.2 --effective {now().isoformat()}")
    command("apply --all --yes -f fleet.yaml")
    return list_gpu_prices(manager)[-1]


@gives([2, 2.2, 3, 2], embedded=True)
def edited_price_applies_from_now_over_a_dated_one(manager):
    apply(manager, describe_lab())
    raise_price(manager)
    for price in (3, 2):
        apply(manager, describe_lab(price=price))
    return list_gpu_prices(manager)


@gives(2, embedded=True)
def prune_ends_a_dated_price(manager):
    apply(manager, describe_lab())
    raise_price(manager)
    apply(manager, describe_lab(), prune=True)
    return list_gpu_prices(manager)[-1]
