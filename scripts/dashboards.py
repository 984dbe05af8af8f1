"""The Grafana dashboards in deploy/grafana/dashboards/. Run ./scripts/dashboards after a change."""

import json
from pathlib import Path
from typing import Final

from scripts.grafana import Json, Panel, dashboard

DIRECTORY: Final = Path(__file__).resolve().parent.parent / "deploy/grafana/dashboards"
KIND: Final = 'kind=~"$kind"'
POOL: Final = 'pool=~"$pool"'
QUOTA: Final = 'quota=~"$quota"'
PROVIDER: Final = 'provider=~"$provider"'
ZERO_IS_GOOD: Final = ("green", 1, "red")
FULL_IS_BAD: Final = ("green", 0.8, "orange", 0.95, "red")
DAY_S: Final = 86_400


def metric(name: str, *matchers: str) -> str:
    """Select a metric of the chosen cluster."""
    name = name if name.startswith("process_") else f"raftalloc_{name}"
    return name + "{" + ", ".join(('job="$job"', *matchers)) + "}"


def rate(name: str, *matchers: str) -> str:
    return f"rate({metric(name, *matchers)}[$__rate_interval])"


def once(by: str, expression: str) -> str:
    """Count replicated values once, ignoring replicas whose state may be stale."""
    return f"max by ({by}) (({expression}) and on (instance) {metric('ready')} == 1)"


def state(name: str, by: str = "", *matchers: str) -> str:
    return once(by, metric(name, *matchers))


def ratio(part: str, whole: str, by: str, *matchers: str) -> str:
    return once(by, f"{metric(part, *matchers)} / ({metric(whole, *matchers)} > 0)")


def amount(name: str, by: str, *matchers: str) -> str:
    """Convert canonical units to cores, GB and so on."""
    scale = f"max by (kind) ({metric('kind_unit_scale')})"
    return f"{state(name, by, *matchers)} / on (kind) group_left () {scale}"


def events(name: str, by: str = "", *matchers: str) -> str:
    """Return the rate of a replicated counter, without label values that have never occurred."""
    occurred = f" and {metric(name, *matchers)} > 0" if by else ""
    return once(by, rate(name, *matchers) + occurred)


def quantile(fraction: float, name: str, by: str = "", *matchers: str) -> str:
    buckets = f"sum by ({by + ', ' if by else ''}le) ({rate(f'{name}_bucket', *matchers)})"
    return f"histogram_quantile({fraction}, {buckets}) >= 0"


def stat(
    title: str,
    description: str,
    query: str,
    unit: str = "short",
    colors: tuple[str | float, ...] = ("text",),
    empty: str = "Unknown",
) -> Panel:
    return Panel(title, description, {title: query}, unit, "stat", colors, empty)


def capacity() -> Json:
    fleet = [
        [
            stat("Allocations", "Live allocations.", state("allocations_live")),
            stat("Waiting", "Pending requests.", state("queue_requests")),
            stat(
                "Longest wait",
                "Age of the oldest pending request.",
                state("queue_oldest_wait_seconds"),
                "s",
            ),
            stat("Ready nodes", "Nodes that accept work.", state("nodes", "", 'state="READY"')),
            stat(
                "Lost nodes",
                "Nodes that stopped sending heartbeats.",
                state("nodes", "", 'state="LOST"'),
                colors=ZERO_IS_GOOD,
            ),
            stat(
                "Reservations at risk",
                "Reservations that lack a node or provider.",
                state("reservations_at_risk"),
                colors=ZERO_IS_GOOD,
            ),
        ],
        [
            Panel(
                "Allocated",
                "Fraction of capacity that allocations hold.",
                {"{{kind}}": state("kind_used_ratio", "kind", KIND)},
                "percentunit",
            ),
            Panel(
                "Measured use",
                "Use that node agents report. A large gap to Allocated means oversized requests.",
                {
                    "{{kind}}": ratio(
                        "kind_measured_units", "kind_measured_capacity_units", "kind", KIND
                    )
                },
                "percentunit",
                empty="No node reports its use",
            ),
        ],
        [
            Panel(
                "Available",
                "Free capacity on ready nodes and providers, in cores, GB, devices and so on.",
                {"{{kind}}": amount("kind_available_units", "kind", KIND)},
            ),
            Panel(
                "Available in 4 hours",
                "Fraction of capacity that will be free if the trend of the last 2 hours continues.",
                {
                    "{{kind}}": once(
                        "kind",
                        f"clamp(predict_linear({metric('kind_available_units', KIND)}[2h], 4 * 3600)"
                        f" / ({metric('kind_capacity_units')} > 0), 0, 1)",
                    )
                },
                "percentunit",
                "bargauge",
                ("red", 0.05, "orange", 0.2, "green"),
            ),
            Panel("Nodes", "Nodes by state.", {"{{state}}": state("nodes", "state")}),
        ],
    ]
    demand = [
        [
            Panel(
                "Waiting requests",
                "Pending requests by priority.",
                {"{{priority}}": state("queue_waiting_requests", "priority")},
            ),
            Panel(
                "Longest wait",
                "Age of the oldest pending request. A line that keeps rising is a starving request.",
                {"{{priority}}": state("queue_oldest_wait_seconds", "priority")},
                "s",
            ),
        ],
        [
            Panel(
                "Requests",
                "Allocations granted and requests queued.",
                {"granted": events("grants_total"), "queued": events("requests_queued_total")},
                "ops",
            ),
            Panel(
                "Rejections",
                "Rejected commands by code.",
                {"{{code}}": events("rejections_total", "code")},
                "ops",
            ),
            Panel(
                "Ended allocations",
                "Allocations ended, by reason.",
                {"{{reason}}": events("allocations_ended_total", "reason")},
                "ops",
            ),
        ],
    ]
    pools = [
        Panel(
            "Allocated by pool",
            "Fraction of each defined pool that allocations hold.",
            {
                "{{pool}} {{kind}}": ratio(
                    "pool_used_units", "pool_capacity_units", "pool, kind", POOL, KIND
                )
            },
            "percentunit",
            empty="No pools",
        ),
        Panel(
            "Elastic pool sizes",
            "Ready nodes should follow the desired size within the startup timeout.",
            {
                f"{{{{pool}}}} {size}": state(f"pool_nodes_{size}", "pool", POOL)
                for size in ("desired", "ready", "ordered")
            },
            empty="No elastic pools",
        ),
    ]
    reservations = [
        Panel(
            "Reservations",
            "Booked reservations, and recurring or triggered ones that did not fit.",
            {
                "{{state}}": state("reservations", "state"),
                "unbooked": state("reservations_unbooked"),
            },
        ),
        Panel(
            "Booked",
            "Total amounts of open and upcoming reservations.",
            {"{{kind}} {{state}}": amount("reservation_booked_units", "kind, state", KIND)},
        ),
        Panel(
            "Reserved and idle",
            "Fraction of capacity that open reservations hold without using it.",
            {"{{kind}}": ratio("kind_reserved_units", "kind_capacity_units", "kind", KIND)},
            "percentunit",
        ),
    ]
    provider = "{{provider}} {{kind}}"
    providers = [
        Panel(
            "Provider utilization",
            "Fraction of each provider that is allocated or reserved.",
            {
                provider: ratio(
                    "provider_used_units", "provider_capacity_units", "provider, kind", KIND
                )
            },
            "percentunit",
        ),
        Panel(
            "Waiting for a provider",
            "Pending requests for which no usable provider has enough free.",
            {provider: state("provider_waiting_requests", "provider, kind", KIND)},
        ),
        Panel(
            "Longest wait for a provider",
            "Age of the oldest request that waits for each provider.",
            {provider: state("provider_oldest_wait_seconds", "provider, kind", KIND)},
            "s",
        ),
    ]
    return dashboard(
        "Capacity",
        "Supply and demand of the fleet, its pools and its reservations.",
        {"kind": "raftalloc_kind_capacity_units", "pool": "raftalloc_pool_capacity_units"},
        {
            "Fleet": fleet,
            "Demand": demand,
            "Pools": [pools],
            "Reservations": [reservations],
            "Providers": [providers],
        },
    )


def tenants() -> Json:
    by, legend = "quota, kind", "{{quota}} {{kind}}"
    of_limit = ratio("quota_used_units", "quota_limit_units", by, QUOTA, KIND)
    quotas = [
        [
            stat(
                "Over their rules",
                "Quotas that will lose allocations after a grace period.",
                state("quotas_over_rules"),
                colors=ZERO_IS_GOOD,
            ),
            stat(
                "Bursting",
                "Quotas that use a burst to exceed their limits.",
                state("quotas_bursting"),
            ),
            stat(
                "Open breakers",
                "Providers whose circuit breaker is open or half-open.",
                f"sum({state('rate_limit_breaker_open', 'provider')})",
                colors=ZERO_IS_GOOD,
                empty="No rate limits",
            ),
            stat(
                "Blocked providers",
                "Providers that a billing error blocks.",
                f"sum({state('rate_limit_blocked', 'provider')})",
                colors=ZERO_IS_GOOD,
                empty="No rate limits",
            ),
        ],
        [
            Panel(
                "Closest to a limit",
                "The ten fullest limits now.",
                {legend: f"sort_desc(topk(10, {of_limit}))"},
                "percentunit",
                "bargauge",
                FULL_IS_BAD,
                "No limits",
            ),
            Panel(
                "Use of limits",
                "Usage as a fraction of the limit.",
                {legend: of_limit},
                "percentunit",
                empty="No limits",
            ),
        ],
        [
            Panel(
                "Usage",
                "Usage and open reservations, including descendants, in cores, GB, devices and so on.",
                {
                    legend: amount("quota_used_units", by, QUOTA, KIND),
                    f"{legend} nominal": amount("quota_nominal_units", by, QUOTA, KIND),
                },
            ),
            Panel(
                "Borrowed",
                "Usage above the nominal quota, which its lenders may reclaim.",
                {legend: amount("quota_borrowed_units", by, QUOTA, KIND)},
                empty="No nominal quotas",
            ),
        ],
        [
            Panel(
                "Allocations",
                "Live allocations, including descendants.",
                {"{{quota}}": state("quota_allocations", "quota", QUOTA)},
            ),
            Panel(
                "Waiting requests",
                "Pending requests, including descendants.",
                {"{{quota}}": state("quota_waiting_requests", "quota", QUOTA)},
            ),
            Panel(
                "Longest wait",
                "Age of the oldest pending request.",
                {"{{quota}}": state("quota_oldest_wait_seconds", "quota", QUOTA)},
                "s",
            ),
        ],
    ]
    budget = "{{quota}} {{kind}} ({{period}})"
    # The kind filter lists the fleet's kinds, so it would hide budgets in money and tokens.
    spent = state("budget_spent_ratio", f"{by}, period", QUOTA)
    available = state("budget_available_ratio", f"{by}, period", QUOTA)
    budgets = [
        Panel(
            "Closest to a budget",
            "The ten budgets with the least available. The bar is what is spent, committed or delegated.",
            {budget: f"sort_desc(topk(10, 1 - {available}))"},
            "percentunit",
            "bargauge",
            FULL_IS_BAD,
            "No budgets",
        ),
        Panel(
            "Budget spent",
            "Fraction of each budget spent in its current period.",
            {budget: spent},
            "percentunit",
            empty="No budgets",
        ),
        Panel(
            "Budget committed",
            "Fraction of each budget that running allocations and API calls have committed, but not yet spent.",
            {budget: state("budget_committed_ratio", f"{by}, period", QUOTA)},
            "percentunit",
            empty="No budgets",
        ),
    ]
    outlook = [
        Panel(
            "Budget available",
            "Fraction of each budget that new work can use.",
            {budget: available},
            "percentunit",
            empty="No budgets",
        ),
        Panel(
            "Time until a budget renews",
            "For a rolling window, the time until it next restores part of the budget.",
            {budget: state("budget_renewal_seconds", f"{by}, period", QUOTA)},
            "s",
            empty="No budgets",
        ),
        Panel(
            "Time until a budget runs out",
            "Projected from past and present spending. Budgets that last their whole period are not shown.",
            {budget: state("budget_exhaustion_seconds", f"{by}, period", QUOTA)},
            "s",
            empty="Every budget lasts its period",
        ),
    ]
    line = "month, team, quota, provider, model"
    estimated = state("billed_estimated_cost", line, QUOTA, PROVIDER)
    cost = f"{state('billed_cost_total', line, QUOTA, PROVIDER)} + {estimated}"
    tokens = state(
        "billed_usage_total", f"{line}, dimension", QUOTA, PROVIDER, 'dimension!="requests"'
    )
    bills = [
        Panel(
            "API cost by team",
            "Each month's cost so far in the price list's currency, and the part of it that is estimated.",
            {
                "{{team}} {{month}}": f"sum by (month, team) ({cost})",
                "{{team}} {{month}}, of which estimated": f"sum by (month, team) ({estimated})",
            },
        ),
        Panel(
            "API cost by model",
            "The same cost, by provider and model.",
            {"{{provider}} {{model}} {{month}}": f"sum by (month, provider, model) ({cost})"},
        ),
        Panel(
            "Billed tokens",
            "Each month's tokens so far, as providers reported them.",
            {"{{dimension}} {{month}}": f"sum by (month, dimension) ({tokens})"},
        ),
    ]
    limit = "provider, dimension"
    rate_limits = [
        [
            Panel(
                "Provider traffic",
                "Requests and tokens per second, and the lowest configured rate.",
                {
                    "{{provider}} {{dimension}}": events(
                        "rate_limit_charged_total", limit, PROVIDER
                    ),
                    "{{provider}} {{dimension}} limit": f"min by ({limit}) ("
                    + state(
                        "rate_limit_per_second", f"{limit}, period", PROVIDER, 'scope="provider"'
                    )
                    + ")",
                },
                "cps",
            ),
            Panel(
                "Burst left",
                "Level of each token bucket. At 0, callers wait for the refill.",
                {
                    "{{provider}} {{scope}} {{dimension}}/{{period}}": state(
                        "rate_limit_available_ratio", f"{limit}, scope, period", PROVIDER
                    )
                },
                "percentunit",
            ),
        ],
        [
            Panel(
                "Waiting callers",
                "Limiters and Acquire calls in line.",
                {"{{provider}}": state("rate_limit_waiters", "provider", PROVIDER)},
            ),
            Panel(
                "Throttled draws",
                "Draws that got no tokens, by reason.",
                {
                    "{{provider}} {{reason}}": events(
                        "rate_limit_throttled_total", "provider, reason", PROVIDER
                    )
                },
                "ops",
            ),
            Panel(
                "Rate in effect",
                "The fraction that 429s have left to the slowest model. It is 0 while one is stopped for all teams.",
                {"{{provider}}": state("rate_limit_lowest_ratio", "provider", PROVIDER)},
                "percentunit",
            ),
        ],
    ]
    return dashboard(
        "Tenants",
        "Quotas, budgets and rate limits.",
        {
            "quota": "raftalloc_quota_allocations",
            "kind": "raftalloc_kind_capacity_units",
            "provider": "raftalloc_rate_limit_ratio",
        },
        {"Quotas": quotas, "Budgets": [budgets, outlook, bills], "Rate limits": rate_limits},
    )


def safeguards() -> list[list[Panel]]:
    cluster_offset = metric("cluster_time_offset_seconds")
    return [
        [
            stat(
                "Backup age",
                "Time since the last backup of the running cluster.",
                f"min({metric('backup_age_seconds')}) < Inf",
                "s",
                ("red", 0, "green", DAY_S + 3600, "red"),  # A missing value has the first color.
                "None recorded",
            ),
            stat(
                "Damaged stores",
                "Event, snapshot and rollup stores that are damaged, on all replicas.",
                f"sum({metric('store_damaged')})",
                colors=ZERO_IS_GOOD,
            ),
            stat(
                "Cluster time error",
                "Distance from the wall clocks of a majority.",
                f"max(abs({cluster_offset}))",
                "s",
                ("green", 30, "red"),
            ),
            stat(
                "Retention suspended",
                "1 while a step of cluster time awaits `raftalloc admin confirm-time`.",
                f"max({metric('retention_suspended')})",
                colors=ZERO_IS_GOOD,
            ),
        ],
        [
            Panel(
                "Store damage",
                "1 while a replica's store is damaged. `raftalloc status` has the details.",
                {"{{instance}} {{store}}": metric("store_damaged")},
            ),
            Panel(
                "Clock offsets",
                "How far each wall clock, and cluster time, is ahead of the majority's wall clocks.",
                {
                    "{{instance}}": f"{metric('wall_clock_offset_seconds')} + {cluster_offset}",
                    "cluster time": f"quantile(0.5, {cluster_offset})",
                },
                "s",
                is_signed=True,
            ),
        ],
    ]


def cluster_health() -> Json:
    replica = "{{instance}}"
    spare_voters = f"max({metric('raft_voters_active')} - floor({metric('raft_voters')} / 2) - 1)"
    disk_free = f"{metric('disk_available_bytes')} / {metric('disk_size_bytes')}"
    diverged = f"sum({metric('divergence_index')} > bool 0)"
    unary = 'method!~".*(Watch|Stream|Backup|Export|Follow).*"'
    consensus = [
        [
            stat(
                "Leaders",
                "A healthy cluster has exactly one.",
                f"sum({metric('raft_is_leader')})",
                colors=("red", 1, "green", 2, "orange"),
            ),
            stat("Ready replicas", "Replicas that can serve.", f"sum({metric('ready')})"),
            stat(
                "Failures tolerated",
                "Further voters that can fail without stopping the cluster.",
                spare_voters,
                colors=("red", 1, "green"),
            ),
            stat(
                "Diverged replicas",
                "Replicas whose state differs from the majority's.",
                diverged,
                colors=ZERO_IS_GOOD,
            ),
            stat(
                "Paused at entry",
                "The log index at which recovery mode paused scheduling, or 0.",
                f"max({metric('scheduling_paused_index')})",
                "none",
                ZERO_IS_GOOD,
            ),
            stat(
                "Least free disk",
                "On the fullest replica.",
                f"min({disk_free})",
                "percentunit",
                ("red", 0.05, "orange", 0.2, "green"),
            ),
        ],
        [
            Panel("Raft term", "Each step is an election.", {replica: metric("raft_term")}),
            Panel(
                "Apply lag",
                "Committed entries that a replica has not applied, and applied ones that it has not stored.",
                {
                    f"{replica} unapplied": f"{metric('raft_commit_index')} - {metric('raft_applied_index')}",
                    f"{replica} unstored": metric("store_backlog_blocks"),
                },
            ),
            Panel(
                "Commit latency",
                "From proposing an entry to applying it. The log sync is its lower bound.",
                {
                    "median": quantile(0.5, "commit_seconds"),
                    "p99": quantile(0.99, "commit_seconds"),
                    f"{replica} log sync p99": quantile(0.99, "journal_sync_seconds", "instance"),
                },
                "s",
            ),
        ],
    ]
    calls = [
        [
            Panel(
                "Calls",
                "Completed calls by status. A forwarded call counts on both replicas.",
                {"{{code}}": f"sum by (code) ({rate('rpcs_total')})"},
                "reqps",
            ),
            Panel(
                "Call latency, p99",
                "By method, without streams and notices.",
                {"{{method}}": quantile(0.99, "rpc_seconds", "method", unary)},
                "s",
            ),
        ],
        [
            Panel(
                "Commands waiting",
                "Commands that are not committed yet. Calls are shed as this nears limits.queue_commands.",
                {replica: metric("submit_waiting_commands")},
            ),
            Panel(
                "Long polls",
                "Calls that wait for a grant, notice or rate limit. The maximum is limits.watchers.",
                {replica: metric("long_polls")},
            ),
            Panel(
                "Shed calls",
                "Calls refused under overload, by priority.",
                {"{{priority}}": f"sum by (priority) ({rate('calls_shed_total')})"},
                "reqps",
            ),
            Panel(
                "Commands per entry",
                "Batches grow with load.",
                {
                    "mean": once(
                        "", f"{rate('entry_commands_sum')} / ({rate('entry_commands_count')} > 0)"
                    )
                },
            ),
        ],
    ]
    processes = [
        [
            Panel(
                "CPU",
                "Cores used by each replica's main process. Its event loop can use one.",
                {replica: rate("process_cpu_seconds_total")},
            ),
            Panel(
                "Memory",
                "Resident memory of each replica's main process.",
                {replica: metric("process_resident_memory_bytes")},
                "bytes",
            ),
            Panel(
                "Free disk",
                "On the file system of the data directory.",
                {replica: metric("disk_available_bytes")},
                "bytes",
            ),
        ],
        [
            Panel(
                "File descriptors",
                "Fraction of the limit in use.",
                {replica: f"{metric('process_open_fds')} / {metric('process_max_fds')}"},
                "percentunit",
            ),
            Panel(
                "Certificates",
                "Time until each replica's certificate, or the first of its issuers, expires.",
                {
                    "{{instance}} {{certificate}}": f"{metric('certificate_expiry_timestamp_seconds')} - time()"
                },
                "s",
                "bargauge",
                ("red", 7 * DAY_S, "orange", 30 * DAY_S, "green"),
                "TLS is off",
            ),
            Panel(
                "Observer errors",
                "Failures of metrics, watches, tracing and other observers. Decisions are unaffected.",
                {"{{observer}}": f"sum by (observer) ({rate('observer_errors_total')})"},
                "ops",
            ),
        ],
    ]
    history = [
        Panel(
            "Denied calls",
            "By reason. `raftalloc audit log --kind denial` names the principals.",
            {"{{reason}}": f"sum by (reason) ({rate('denials_total')})"},
            "reqps",
        ),
        Panel(
            "Archive failures",
            "1 while a replica cannot write its archive. Retention then deletes nothing.",
            {replica: metric("audit_archive_failing")},
        ),
        Panel(
            "Rollup lag",
            "Log entries that reports and history do not include yet.",
            {replica: metric("rollup_lag_entries")},
        ),
        Panel(
            "Held from deletion",
            "Expired log entries that the archive or the rollups have yet to read.",
            {f"{replica} {{{{holder}}}}": metric("retention_held_entries")},
        ),
    ]
    return dashboard(
        "Cluster health",
        "Consensus, API traffic and the resources of each replica.",
        {},
        {
            "Consensus": consensus,
            "API": calls,
            "Replicas": processes,
            "Backups, stores and clocks": safeguards(),
            "Audit and history": [history],
        },
    )


def proxy() -> Json:
    upstream = 'upstream=~"$upstream"'

    def responses(by: str, *matchers: str) -> str:
        return f"sum by ({by}) ({rate('proxy_responses_total', upstream, *matchers)})"

    def latency(title: str, description: str, phase: str) -> Panel:
        matchers = upstream, f'phase="{phase}"'
        queries = {
            f"{{{{upstream}}}} p{percent}": quantile(
                percent / 100, "proxy_seconds", "upstream", *matchers
            )
            for percent in (50, 99)
        }
        return Panel(title, description, queries, "s", empty="No calls")

    server_errors = rate("proxy_responses_total", upstream, 'status=~"5.."')
    refusals = rate("proxy_responses_total", upstream, 'status=~"4.."', 'status!="499"', 'code=""')
    failures = f"sum by (upstream) ({server_errors} or {refusals})"
    calls = [
        Panel(
            "Responses",
            "Calls per second by status. A code marks an error of the proxy's own.",
            {
                "{{upstream}} {{status}}": responses("upstream, status", 'code=""'),
                "{{upstream}} {{status}} {{code}}": responses("upstream, status, code", 'code!=""'),
            },
            "reqps",
        ),
        Panel(
            "Failures",
            "The share of calls that end with a 5xx status, or that the provider refuses with any other.",
            {"{{upstream}}": f"{failures} / {responses('upstream')}"},
            "percentunit",
            empty="No calls",
        ),
        Panel(
            "Open calls",
            "Calls that wait for admission, and those that run.",
            {
                "{{upstream}} {{state}}": f"sum by (upstream, state) ({metric('proxy_calls', upstream)})"
            },
        ),
    ]
    latencies = [
        latency("Admission", "Time until a call is sent, including rate limits.", "admission"),
        latency("Upstream", "Time from then until the response starts.", "upstream"),
        latency("Total", "Time until the response ends.", "total"),
    ]
    return dashboard(
        "Proxy",
        "Traffic, failures and latency by upstream.",
        {"upstream": "raftalloc_proxy_calls"},
        {"Calls": [calls], "Latency": [latencies]},
        job_metric="raftalloc_proxy_calls",
    )


def generate() -> dict[Path, str]:
    """Return the contents of each dashboard file."""
    return {
        DIRECTORY / f"{each['uid']}.json": json.dumps(each, indent=2) + "\n"
        for each in (capacity(), tenants(), cluster_health(), proxy())
    }


if __name__ == "__main__":
    for path, text in generate().items():
        path.write_text(text, encoding="utf-8")
