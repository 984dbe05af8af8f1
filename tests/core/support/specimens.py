"""A specimen of each command and event with no default values, and states that fill every table."""

from raftalloc.core.codec.entries import Block, encode_entry, encode_events, next_chain
from raftalloc.core.machine import apply
from raftalloc.core.model import commands, events
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.accounting.billing import CallsBilled, MeterReading
from raftalloc.core.model.cluster import access, operations, recovery
from raftalloc.core.model.cluster.audit import CallRecorded, RecordCall
from raftalloc.core.model.commands import (
    Command,
    CommandEnvelope,
    Constraint,
    DelegateBudget,
    Entry,
    MeasureNode,
    Origin,
    ReturnBudget,
)
from raftalloc.core.model.events import (
    BudgetDelegated,
    BudgetReached,
    BudgetRenewed,
    DelegationEnded,
    Event,
    EventRecord,
    NodeMeasured,
)
from raftalloc.core.model.fleet import node_assignments, pools
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.model.fleet.cards import (
    CardFill,
    CardProcess,
    CardReading,
    CardsWatched,
    CardUse,
    LostGrant,
    ReportCards,
    WithheldCard,
)
from raftalloc.core.model.fleet.drains import DrainTried
from raftalloc.core.model.quotas.adjustments import (
    FLEET,
    LIMIT,
    OVER,
    Adjustment,
    AdjustmentEnded,
    Condition,
    QuotaAdjusted,
    Reason,
)
from raftalloc.core.model.quotas.billing_calendar import CalendarSet, SetCalendar
from raftalloc.core.model.quotas.periods import ROLLING
from raftalloc.core.model.quotas.quota_spec import (
    PREEMPT,
    Budget,
    EarlierSpending,
    QuotaBurst,
    QuotaNode,
    QuotaOverrun,
    QuotaPassed,
    QuotaSpec,
)
from raftalloc.core.model.scheduling import reservation_templates as templates
from raftalloc.core.model.scheduling.former_grants import NamedGrant
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_SPREAD,
    Affinity,
    Alternative,
    GangRole,
    PlacementSpec,
    Spread,
    Toleration,
    TypicalDemand,
)
from raftalloc.core.model.scheduling.saved_request import RequeueSpec, SavedRequest
from raftalloc.core.model.scheduling.waits import CapacityAwaited, CapacityWaitEnded
from raftalloc.core.model.throttling import throttle, throttle_events
from raftalloc.core.state.quotas.delegations import EXPIRED
from raftalloc.core.state.root import State
from tests.core.support.commands import allocate, node, provider, quota, reserve

CONSTRAINTS = (
    Constraint("zone", commands.IN, ("east", "wést:2")),
    Constraint("rank", commands.GT, ("-3",)),
    Constraint("spot", commands.EXISTS),
)
DEMAND = (("cpu", 1500), ("disk.nvme", 1024), ("gpu", 2000))
SUPPLIERS = ("n1", "n1", "n1")
DEVICES = (("0", 1000), ("63", 1000))
TERMS = PlacementSpec(
    pool="audits", scorers=(("fgd", 2), ("best_fit", 1)), tolerations=(Toleration("gpu", ("yes",)), Toleration()),
    labels=(("app", "audit"),), spread=(Spread("zone", ("app", "audit"), 2, soft=True),),
    affinity=(Affinity("rack", ("app", "wést"), anti=True), Affinity("", ("agent", "a"), soft=True)),
    alternatives=(Alternative((("cpu", 2000), ("gpu", 1000)), ("T4",)),), gang_min=2, gang_layout=GANG_SPREAD,
    gang_key="zone",
)  # fmt: skip

CONDITION = Condition(FLEET, 700, below=True, kind="cpu")
ADJUSTMENT = Adjustment(
    "busy",
    (CONDITION,),
    LIMIT,
    -250,
    True,
    "cpu",
    600_000,
    900_000,
    (("cpu", 3000),),
    1_900_000_000_000,
)
QUOTA_SPEC = QuotaSpec(
    nominal=(("cpu", 9000),), borrowing=(("cpu", 0), ("memory", 1)), lending=(("cpu", 3),), agent_limits=(("gpu", 1),),
    allocations_max=7, agent_allocations_max=0, soft=True, refuse_unknown=True,
    budgets=(Budget("gpu", 360_000_000, ROLLING, 18_000_000, PREEMPT, (500,)), Budget("cpu", 1)),
    grace_ms=60_000, burst=1500, burst_ms=3_600_000, burst_priority=3, adjustments=(ADJUSTMENT,),
)  # fmt: skip

RATE_LIMIT = throttle.LimitSpec(
    (throttle.Rate("requests", 600, 60_000, 50),), 10, 2,
    throttle.BreakerPolicy(True, 40, 5, 1000, 2000, 3), throttle.AdaptivePolicy(True, 20, 30, 5, 900),
)  # fmt: skip
CALLER = throttle.Caller("llm", "a_1", "a", 3, 7)
FEEDBACK = throttle.Feedback(1, 2, 3, 4000, "insufficient_quota")
COSTS = [(("requests", n), ("tokens", 100 * n)) for n in range(1, 6)]

CPU = (("cpu", 4000),)
POOL = ("burst", 41, commands.SPREAD, ("team",), CPU, ("A100",), (("zone", "eu"),), 1, 8, 600_000, 300_000)  # fmt: skip
PAYER = throttle.Caller("llm", "a_1", "a", commands.HIGH, workflow_id="w")
PRICES = (
    (costs.Price("gpu", "a100", 3 * 10**12),),
    (costs.TokenPrice("llm", "tokens", 10**12),),
    "USD",
)
PRICE_HISTORY = (
    (costs.Price("gpu", "", 0, 9_000, is_ended=True),),
    (
        costs.TokenPrice("llm", "tokens", 0, "m", 9_000, is_ended=True, corrected_until_ms=10_000),
        costs.TokenPrice("llm", costs.NAMES, 0, "m", source="openai", pattern="^m$"),
    ),
    "USD",
)
EARLIER_ZONES = (costs.EarlierZone("Asia/Tokyo", 9_000),)
CARD_USE = CardUse(1, 7, "a_1", 5_000, (CardProcess(8, 100),), (9,), (7,), 6_000, is_closed=True)

COMMANDS: tuple[Command, ...] = (
    commands.Allocate(
        "agent_7", "agent", "audit", commands.HIGH, DEMAND, ("A100", "T4"), CONSTRAINTS, 3, gang=True,
        duration_ms=3_600_000, lease_ttl_ms=30_000, wait_ms=5_000, policy=commands.WORST_FIT, reservation_id=9,
        protected=True,
        terms=TERMS, requeue=True, renews_wait=True, reservation="nightly",
    ),
    commands.Renew(7, 12, "agent_7", 60_000),
    commands.Release(7, 12, "agent_7"),
    commands.Cancel(8, "agent_7"),
    commands.RenewWait(8, "agent_7"),
    commands.Reserve(
        "agent_7", "agent", "audit", commands.CRITICAL, DEMAND, 1_800_000_000_000, 7_200_000, ("T4",), CONSTRAINTS
    ),
    commands.CancelReservation(9),
    commands.RegisterNode(
        "n1", provider=False, capacity=(("cpu", 64_000), ("gpu", 2000)), devices=("A100", "T4"),
        attributes=(("rank", "2"), ("zone", "east")), static=True, taints=(("gpu", "yes"),), soft_taints=(("x", ""),),
    ),
    commands.RegisterNode("openai", provider=True, capacity=(("api_quota.openai", 1 << 50),), soft_taints=(("a", ""),)),
    commands.Cordon("n1"),
    commands.Uncordon("n1"),
    commands.Drain("n1", 1_800_000_000_000, moves=True),
    commands.RemoveNode("n1", force=True),
    commands.MarkLost("n1"),
    commands.MarkReturned("n1"),
    commands.SetQuota("agent", "team", (("cpu", 0), ("memory", 4096)), 2500, ("team",)),
    commands.DeleteQuota("agent", ("team",)),
    commands.OpenSession(),
    commands.SwitchRules(1),
    commands.TakeLead("r2", 750),
    commands.Tick(),
    commands.Resize(7, 12, "agent_7", DEMAND),
    commands.Migrate(7, "n2", 300_000),
    commands.ApplyQuotas(
        (QuotaNode("team", "org", (("cpu", 0),), 0, QUOTA_SPEC, 17), QuotaNode("org", "root")), (("old", 3),), True,
        ("org",),
    ),
    commands.ApplyQuotas(earlier_spending=(EarlierSpending("team", "cost", 4, 60_000, 5, 8, 9_000),)),
    SetCalendar("America/Santiago", (1_806_807_600_000,), (-10_800_000, -14_400_000)),
    ReportCards("n1", (CardFill(1, 830, "process 7 (python)"),), 1_800_000_000_000, 600_000),
    MeasureNode("n1", (("cpu", 700), ("memory", 1000)), 600_000, 5),
    DelegateBudget("00112233", "agent_7", "agent", (("gpu", 3_600_000),), 60_000, "44556677", "team"),
    ReturnBudget(7),
    commands.SetQueue(
        initial=True, order=commands.FAIR_SHARE, ageing_ms=90_000, backfill=commands.EASY, depth=7,
        preemption=commands.LOWER_PRIORITY, grace_ms=5_000, min_run_ms=9_000, per_hour=3,
        half_life_ms=3_600_000, reset=1, past_weight=500, reclaim=commands.RECLAIM_FAIR,
        cpu_threshold=80, memory_threshold=85, lost_timeout_ms=600_000,
    ),
    commands.Terminate(7, "stuck", pending_only=True),
    costs.SetPrices(*PRICES, "Europe/Berlin"),
    costs.ReportUse(7, 12, "a_1", 60_000, (("cpu", 250),), (("cpu", 500),)),
    throttle.SetRateLimit("llm", "quota:team", RATE_LIMIT),
    throttle.SetRateLimit("llm", "quota:team", RATE_LIMIT, implicit_quota=True),
    throttle.DeleteRateLimit("llm", "agent:a_1"),
    throttle.ResumeProvider("llm"),
    throttle.DrawRate(PAYER, "h", 2, billing=MeterReading(True, *COSTS[:5], *COSTS[:2])),
    throttle.AcquirePermit(PAYER, "p", COSTS[0], usage=COSTS[1]),
    throttle.SettlePermit("llm", "p", has_usage=True, usage=COSTS[0], usage_estimated=True),
    throttle.DrawRate(CALLER, "h", 2, *COSTS[:4], True, FEEDBACK, True, throttle.PROBE_FAILED),
    throttle.AcquirePermit(CALLER, "p", COSTS[0], True, 60_000),
    throttle.SettlePermit("llm", "p", True, COSTS[1], FEEDBACK),
    throttle.DropClaims("llm", ("h", "p")),
    node_assignments.Rebind(7, 12, "agent_7", "n1", DEMAND, (8, 9)),
    node_assignments.ReplaceVictims(7, 12, "agent_7", (8, 9)),
    throttle.ResumeProvider("llm", ("team",)),
    throttle.DrawRate(CALLER, "h", 3, sleep=True, timeout_ms=5000, prepaid=COSTS[0], running=2),
    throttle.AcquirePermit(CALLER, "p", COSTS[0], sleep=True, timeout_ms=5000),
    throttle.SettlePermit("llm", "p", caller=throttle.Caller("llm", "a_1", "a", 3, model="m")),
    commands.Reserve(
        "a_1", "a", "w", 3, CPU, 5_000, 60_000, ("A100",), CONSTRAINTS, "burst", 2, True, ("team",), 30_000,
        "0 9 * * *", "Europe/Berlin", "etl", templates.ON_WORKFLOW_END, 86_400_000, "nightly", True,
    ),
    pools.SetPool(*POOL, 5, True),
    pools.DeletePool("burst"),
    pools.MoveNodes(("n1", "n2"), "burst", pools.PREEMPT, 60_000),
    pools.ScalePool("burst"),
    pools.AbandonOrder("burst-7"),
    pools.ConfirmRemoval("burst-7"),
    reserve(cpu=1000, start_ms=5_000, duration_ms=60_000, tentative=True, limited_protection=True),
    reserve(cpu=1000, start_ms=5_000, duration_ms=60_000, name="nightly", owner="alice"),
    templates.ExtendSeries(9, (60_000, 120_000), 17, (60_000, 120_000, 180_000)),
    templates.FireTrigger("breach", ("team",)),
    access.Bind("alice", "agent", "team", "gpu", 3),
    access.Unbind("alice", "agent", "team", "gpu"),
    access.Unbind("alice", "agent", exact=True, keep_tokens=True),
    access.SetRole("drainer", ("view", "manage-nodes")),
    access.DeleteRole("drainer"),
    access.SetDefaultRole("none"),
    access.IssueToken("00ff", "alice", 60_000, "laptop"),
    access.RevokeToken(7),
    access.RevokeCertificate("1f", "lost"),
    access.ClaimNodes("host1", ("n1",)),
    access.SetPrincipalLimits("alice", 1, 2, 3, 4, 5),
    RecordCall(
        "cluster", "Admin/AddReplica", "ok", "n1", 1_700_000_000_000, "why", 3, "n4",
        (("n4", "learner"),), (("n1", "leader"),),
    ),
    recovery.PauseScheduling(),
    recovery.ResumeScheduling(),
    commands.MergeNode(
        "n1", True, "agent", (("attributes.zone", "east"),), (("capacity.cpu", "2000"),),
        (("capacity.cpu", "1000"),), ("taints",), ("devices",),
    ),
    commands.TakeLead("r2", 7_200_000, step=True),
    commands.TakeLead("r2", 750, restart=True),
    operations.ConfirmTime(),
    operations.RecordBackup(7),
    commands.CloseSession(10),
    throttle.DrawRate(PAYER, "h", 2, billing=MeterReading(True, *COSTS[:5], *COSTS[:5])),
    costs.SetPrices((), (costs.TokenPrice("llm", costs.LIST, 0, source="openai"),), "USD"),
    commands.AdjustSpending("team", "cost", -5, "mistyped price", "w"),
    commands.Prioritize(7, commands.CRITICAL),
    commands.CountEarlierSpending((EarlierSpending("team", "cost", 4, 60_000, 5, 8, 9_000),)),
    commands.Drain("n1", start_ms=1_800_000_000_000, duration_ms=60_000),
    costs.SetPrices((), (), "USD", digest="00ff"),
    costs.SetPrices(
        (costs.Price("gpu", "", 2, 9_000, is_date_implied=True),),
        (costs.TokenPrice("llm", "tokens", 3, "m", 9_000, is_date_implied=True),), "USD",
    ),
    throttle.SetRateLimit("llm", "", RATE_LIMIT, digest="00ff"),
    reserve(cpu=1000, start_ms=5_000, duration_ms=60_000, changed_id=9),
    commands.Terminate(7, "idle", grace_ms=300_000, is_idle=True),
    commands.Allocate("a", "a", "", 2, (("cpu", 1000),), terms=PlacementSpec(non_migratable=True)),
    costs.SetPrices(*PRICE_HISTORY, earlier_zones=EARLIER_ZONES),
    ReportCards("n1", (CardFill(1, processes=(CardProcess(7, 830, True, "python"),), is_working=True),), 9_000, 60_000),
    commands.Allocate(
        "a", "a", "", 2, (("gpu", 1000),), wait_ms=9_000, requeue=True,
        lost_grants=(NamedGrant(7, 3, 8_000),), same_process=True,
    ),
    commands.Cordon("n1", "2"),
    commands.Uncordon("n1", "2"),
)  # fmt: skip

EVENTS: tuple[Event, ...] = (
    events.KindDefined("disk.nvme"),
    events.KindDefined("licence", provider=True, replaces="browser"),
    events.WeightsSet((("cpu", 4_398_046_511), ("memory", 68_719_476_736))),
    events.NodeRegistered(
        "n1", provider=False, capacity=(("cpu", 64_000), ("gpu", 2000)), devices=("A100", "T4"),
        attributes=(("rank", "2"), ("zone", "east")), static=True, taints=(("gpu", "yes"),), soft_taints=(("old", ""),),
        discovered_by="agent", discovered=(("capacity.cpu", "8000"),), options=(("attributes.rank", "2"),),
        settings=(("static", "true"),),
    ),
    events.NodeStateChanged("n1", events.DRAINING, 1_800_000_000_000),
    events.NodeRemoved("n1"),
    events.QuotaSet(
        "agent", "team", (("cpu", 0), ("memory", 4096)), implicit=True, weight=2500, allowance=QUOTA_SPEC, version=41
    ),
    events.QuotaDeleted("agent", 41, unused=True),
    QuotaPassed(7, "team", "agent", "cpu", 4000, 4001, "agent_7", "audit"),
    QuotaOverrun("team", 1_800_000_300_000),
    QuotaAdjusted(
        "team", "busy", 2, 1_800_000_600_000, LIMIT, (("cpu", 4000),), (("cpu", 3000),),
        (Reason(CONDITION, 650, "cpu"),),
    ),
    AdjustmentEnded("team", "busy", OVER, LIMIT, (("cpu", 3000),), (("cpu", 4000),)),
    QuotaBurst("team", 1_800_000_060_000, spent=True, full_ms=1_800_000_090_000),
    events.Queued(
        7, 3, gang=True, agent_id="agent_7", agent_type="agent", workflow_id="audit", principal="local", priority=3,
        demand=DEMAND, gpu_models=("T4",), constraints=CONSTRAINTS, duration_ms=60_000, lease_ttl_ms=5_000, policy=2,
        reservation_id=9, deadline_ms=1_800_000_000_000, started=1, protected=True, terms=TERMS,
        requeue=True, again_of=5, behind=6, blocker="pool:gpu:burst", tenant="team", renews_wait=True,
    ),
    events.Granted(
        7, 6, "agent_7", "agent", "audit", "local", 4, DEMAND, "n1", SUPPLIERS, DEVICES, 12, 1_800_000_005_000,
        1_800_000_060_000, 5_000, 9, 250, protected=True, labels=(("app", "audit"), ("tier", "wést")), alternative=1,
        again=RequeueSpec(9_000, DEMAND, ("T4",), CONSTRAINTS, commands.WORST_FIT, 60_000, TERMS),
        wish=SavedRequest(("A100",), CONSTRAINTS, commands.FGD, TERMS), replaces=5,
    ),
    events.Renewed(7, 1_800_000_010_000, 1_800_000_060_000),
    events.Ended(7, events.LEASE_EXPIRED, "agent_7", "audit", "n1"),
    events.Withdrawn(8, events.DEADLINE, 2, "agent_7", "audit"),
    events.Refused(
        "NO_CAPACITY", "resources.cpu", "cpu", (("asked.cpu", 4000), ("free.cpu", 0)), "agent_7", "audit",
        "resource:cpu:", "agent",
    ),
    events.ReservationMade(
        9, "agent_7", "agent", "audit", "local", 4, DEMAND, "n1", SUPPLIERS, DEVICES, 1_800_000_000_000,
        1_800_000_060_000, ("A100",), CONSTRAINTS,
    ),
    events.ReservationMoved(9, "n2", ("n2", "n2", "n2"), DEVICES, CPU),
    events.ReservationOpened(9),
    events.ReservationEnded(9, events.BROKEN, "agent_7", "audit"),
    events.LeaderTook("r2", 750),
    events.RulesSwitched(1),
    events.SessionOpened(10, "local"),
    events.SessionsExpired(1_799_999_400_000),
    events.Answered(
        10, 4, "00112233445566778899aabbccddeeff", -0x0123456789ABCDEF, 3, 7, 3, 12, "NO_CAPACITY", "resources.cpu",
        "cpu", (("asked.cpu", 4000),),
    ),
    events.QueueSet(
        order=commands.FIFO, ageing_ms=90_000, backfill=commands.EASY, depth=7,
        preemption=commands.LOWER_PRIORITY, grace_ms=5_000, min_run_ms=9_000, per_hour=3,
        half_life_ms=3_600_000, reset=1, past_weight=500, reclaim=commands.RECLAIM_FAIR,
        cpu_threshold=80, memory_threshold=85, lost_timeout_ms=600_000,
    ),
    events.Aged(7, 2),
    events.WaitRenewed(7, 1_800_000_000_000),
    events.NodeThrottled("n1", (("cpu", 80),), (("cpu", 900),)),
    events.NodeUnthrottled("n1", (("cpu", 700),)),
    events.EntrySkipped("00112233445566778899aabbccddeeff"),
    events.Promised(
        7, 1_800_000_000_000, 1_800_000_060_000, held=True, members=1, demand=DEMAND, nodes=("n1",),
        suppliers=SUPPLIERS, devices=DEVICES, expires_ms=1_800_000_030_000,
    ),
    events.Promised(
        8, 1_800_000_000_000, 0, held=False, members=2, demand=(("cpu", 1),), nodes=("n1", "n1"),
        suppliers=("n1", "n1"), devices=(), roles=(GangRole(1, (("cpu", 2),)),), gpu_models=("A100",),
    ),
    events.PromiseDropped(7),
    events.Resized(7, DEMAND, SUPPLIERS, DEVICES, "agent_7", "audit", "n1", exceeds_quota=True),
    events.Migrating(7, 9, 1_800_000_300_000, "agent_7", "audit", "n1"),
    events.Stayed(7, "agent_7", "audit", "n1"),
    events.Sought(7, 1_800_000_015_000),
    events.Preempting(8, 7, 1_800_000_030_000, "agent_7", "audit", "n1", "team"),
    events.Spared(8, "agent_7", "audit", "n1"),
    DrainTried("n1", 1_800_000_060_000, 60_000),
    NodeMeasured("n1", (("cpu", 700), ("memory", 1000)), (("cpu", 4000),), 1_800_000_000_000, 5),
    events.WorkloadSet(7, (TypicalDemand(DEMAND, 4), TypicalDemand((("cpu", 1),), 3)), declared=True),
    events.Unpromised(7, 1_800_000_015_000),
    events.PastReset(2),
    BudgetReached("team", "gpu", ROLLING, 18_000_000, 500, 360_000_000, 180_000_001, 999, 1_800_000_000_000, "w"),
    BudgetDelegated(
        7, "00112233", 5, "team", "agent_7", "local", (("gpu", 3_600_000),), 1_800_000_000_000
    ),
    DelegationEnded(7, EXPIRED, "agent_7", (("gpu", 1),)),
    BudgetRenewed("team", "gpu", ROLLING, 18_000_000, 180_000_001, 999, 1_800_000_000_000, "w"),
    throttle_events.RateLimitSet("llm", "quota:team", RATE_LIMIT),
    throttle_events.RateLimitDeleted("llm", "agent:a_1"),
    throttle_events.RateLimitSwept("llm", "agent:a_1", 61_000),
    throttle_events.RateDrawn("llm", "h", "alice", 2, 11_000, metered=True),
    throttle_events.RateDrawn(
        "llm", "h", "alice", 2, 11_000, ("agent:a_1", ""), "a_1", *COSTS[:4], 3, 500, 400, COSTS[4],
        1, 2000, "RATE", 100, "agent:a_1", "tokens", True, 311_000, True, True, True, "a", "w",
    ),
    throttle_events.HoldExpired("llm", "h", COSTS[0], "a", "w", True),
    throttle_events.CallThrottled("llm", "rate_limit:tokens:llm", "a", 100),
    costs.PricesSet(*PRICES, "Europe/Berlin"),
    costs.PricesTookEffect(1_800_000_000_000),
    CallsBilled("llm", "h", "alice", "m", "a_1", "a", "w", True, True, 2, *COSTS[:5], 9, *COSTS[:3], 1000),
    costs.UseReported(7, "a_1", "a", "w", "n1", 60_000, CPU, (("cpu", 250),), (("cpu", 500),)),
    throttle_events.CallsReported("llm", 1, 2),
    throttle_events.BreakerChanged("llm", "open", "FAILURES", 31_000),
    throttle_events.RateAdapted("llm", 50, "RATE_LIMITED", 7000, 3000),
    throttle_events.ProviderPaused("llm", 2000, "alice"),
    throttle_events.ProviderBlocked("llm", "insufficient_quota", "alice"),
    throttle_events.ProviderResumed("llm"),
    throttle_events.ClaimDropped("llm", "h"),
    throttle_events.RateDrawn(
        "llm", "h", "alice", 3, 11_000, model="m", prepaid=COSTS[0], running=2, sleeps_for=COSTS[1],
        asleep_since_ms=1000, deadline_ms=6000, earliest_ms=700,
    ),
    throttle_events.CallsReported("llm", 1, 2, "a", "a_1", "m", "team"),
    throttle_events.BreakerChanged("llm", "open", "FAILURES", 31_000, "a", "a_1", "m", ("a", "a_1", "m")),
    throttle_events.ProviderPaused("llm", 90_000, "alice", "a", "a_1", "m", 61_000, ("a", "", "")),
    throttle_events.ProviderBlocked("llm", "no_credit", "alice", "a", "a_1", "m", 61_000, ("a", "", "")),
    throttle_events.ProviderResumed("llm", "a", "a_1", "m", "PROBES_SUCCEEDED"),
    throttle_events.CircuitRemoved("llm", "a", "a_1", "m"),
    throttle_events.LevelsLowered("llm", "quota:team", (("requests", 0), ("tokens", 9)), 500),
    events.ReservationAtRisk(9, events.NODE_LOST, "a_1", "w", "n1"),
    events.ReservationChecked(9, 31_000),
    events.NodeContactChanged("n1", True),
    events.Terminated(7, "alice", "stuck", "a_1", "w", "n1"),
    pools.PoolSet(*POOL, 5, True),
    pools.PoolDeleted("burst"),
    pools.NodeMoved("n1", "burst", "shared"),
    pools.PoolEviction("n1", 12, True, 90_000, 31_000),
    pools.PoolNodeChanged("burst-7", "burst", 7, pools.REMOVING, 31_000, "TIMED_OUT"),
    events.ReservationDefined(
        9, "a_1", "a", "w", "local", 3, CPU, 5_000, 60_000, ("A100",), CONSTRAINTS, "burst", 2, ("team",), 30_000,
        "0 9 * * *", "Europe/Berlin", "etl", templates.ON_WORKFLOW_END, 86_400_000, tenant="team",
        name="nightly", earliest=True, wait_ms=5_000, tentative=True, limited_protection=True,
    ),
    events.ReservationMade(
        11, "a_1", "a", "w", "local", 3, CPU, "n1", ("n1",), (), 5_000, 0, (), (), "burst", 10, ("team",), 30_000, 9,
        True,
    ),
    templates.SeriesExtended(9, 120_000, (120_000, 180_000)),
    CapacityAwaited(7, 4, (("gpu", 1000),), (), 5, 9, "n1", ("n2",), ("n2",), (("0", 1000),), 1, 5, 8),
    CapacityWaitEnded(7),
    templates.ReservationTriggered(9, "alice", "a_1", "w"),
    templates.ReservationNotBooked(9, 120_000, "NO_CAPACITY", "a_1", "w"),
    access.RoleBound("alice", "agent", "team", "gpu", 3, strict=True),
    access.NodeClaimed("n1", "host1"),
    access.RoleUnbound("alice", "agent", "team", "gpu"),
    access.RoleDefined("drainer", ("view", "manage-nodes")),
    access.RoleDeleted("drainer"),
    access.DefaultRoleSet("none"),
    access.TokenIssued(7, "00ff", "alice", 60_000, "laptop"),
    access.TokenRevoked(7, "alice"),
    access.CertificateRevoked("1f", "lost"),
    access.PrincipalLimitsSet("alice", 1, 2, 3, 4, 5),
    CallRecorded(
        "alice", "cluster", "Admin/AddReplica", "ok", "n1", 1_700_000_000_000, "why", 3, "n4",
        (("n4", "learner"),), (("n1", "leader"),),
    ),
    recovery.SchedulingPaused(19),
    recovery.SchedulingResumed(60_000),
    events.LeaderTook("r2", 7_200_000, operations.STEP),
    events.LeaderTook("r2", 750, restart=True),
    operations.RetentionSuspended(3_888_000_000),
    operations.TimeConfirmed(3_888_000_000),
    operations.BackupRecorded(7),
    events.SessionClosed(10, "local", evicted=True),
    events.Answered(10, 5, "", 1, 1, 7, 1, 12, acknowledged=4),
    CallsBilled("llm", "h", "alice", held=COSTS[0], accrued=COSTS[1]),
    CallsBilled("llm", "h", "alice", itemized=True, confirmed=True),
    events.SpendingAdjusted("team", "cost", -5, "mistyped price", "w"),
    events.SpendingAdjusted("team", "cost", 5, "spent before the budget", "", 4, 60_000, 8),
    events.Prioritized(7, commands.CRITICAL, "operator", "a_1", "w"),
    events.Detached(7, 5, "agent_7", "audit", "n1"),
    events.Granted(
        7, 7, "a_1", "a", "", "local", 2, DEMAND, "n1", SUPPLIERS, DEVICES, 12, 0, 1_800_000_060_000, 0, 9, 0,
        end_imposed=True, shared_draw=True,
    ),
    events.ReservationChanged(9, DEMAND, SUPPLIERS, DEVICES, 1_800_000_060_000, CPU),
    events.SpendingAdjusted("team", "cost", 5, "spent before the budget", "", 1, spares_until_ms=9_000),
    events.EarlierSpendingAwaited("team", "cost", 4, 60_000, ("org",)),
    CalendarSet("America/Santiago", (1_806_807_600_000,), (-10_800_000, -14_400_000)),
    CardsWatched("n1", 3, 1_800_000_600_000, (WithheldCard(1, 500, 8_000, 9_000, "process 7 (python)"),)),
    events.ReservationMade(
        9, "", "root", "maintenance", "local", 4, DEMAND, "n1", SUPPLIERS, DEVICES, 1_800_000_000_000,
        1_800_000_060_000, maintenance=True, in_place=True,
    ),
    events.Queued(
        7, 1, False, "a_1", "a", "", "local", 2, DEMAND, (), (), 0, 0, 0, 9, 1_800_000_000_000, needs_fleet=True,
    ),
    events.Promised(7, 1_800_000_000_000, 0, False, 1, (("cpu", 1),), ("n1",), ("n1",), (), reservation_id=9),
    throttle_events.RateAdapted("llm", 50, "RATE_LIMITED", 7000, 3000, "large"),
    events.Promised(
        7, 1_800_000_000_000, 0, False, 1, (("api_quota", 1),), ("",), ("llm",), (),
        spare_kinds=("api_quota",), is_near=True, standby_nodes=("n3",), standby_since_ms=(7,),
        awaits_quota=True,
    ),
    events.Detached(7, 5, "agent_7", "audit", "n1", is_ending=True),
    throttle_events.RateAdapted(
        "llm", 50, "RATE_LIMITED", 7000, 3000, "large", 600, "risk", "a_1", ("risk", "a_1", "large"),
    ),
    throttle_events.RateDrawn(
        "llm", "h", "local", 1, 9000, rate_limited=1, awaited_budget="cost of quota:risk, workflow:",
        awaited_bill=(("tokens", 5),), budget_claim=5000, budget_since_ms=7000,
    ),
    throttle_events.RateDrawn("llm", "h", "local", 1, 9000, probe_until_ms=8000, held_rate=True),
    events.Migrating(7, 9, 0, "agent_7", "audit", "n1", for_drain=True, undo_ms=1_800_000_300_000),
    events.Terminated(7, "", "idle", "a_1", "w", "n1", 1_800_000_300_000),
    costs.PricesSet(*PRICE_HISTORY, "", EARLIER_ZONES, has_layers=True, rules13_until_ms=5_000),
    CardsWatched(
        "n1", 3, 9_000, (WithheldCard(1, 500, 8_000, 9_000, lost=(LostGrant(6, 11, 500, use=CARD_USE, exits_due=2),)),),
        (CardReading(1, 8_500, (CardProcess(7, 830),)),), (CARD_USE,),
    ),
    CardCordoned("n1", "2", "GPU-a"),
    CardUncordoned("n1", "2", "GPU-a"),
)  # fmt: skip


def entry() -> Entry:
    """Return an entry with every command, from varied origins."""
    origins = (Origin("local", 10, 4), Origin("other", key="00ff"), Origin())
    batch = tuple(CommandEnvelope(one, origins[place % 3]) for place, one in enumerate(COMMANDS))
    return Entry(1_700_000_000_000, "r1", batch)


def event_records() -> tuple[EventRecord, ...]:
    """Return a record of every event. One has a previous value."""
    previous = {events.QuotaSet: events.QuotaDeleted("agent")}
    return tuple(
        EventRecord(event, place - 1, previous.get(type(event)))
        for place, event in enumerate(EVENTS)
    )


def block() -> Block:
    packed, events_packed = encode_entry(entry()), encode_events(event_records())
    chain = next_chain(bytes(32), 41, packed, events_packed)
    return Block(41, 1_700_000_000_000, packed, events_packed, chain)


def state() -> State:
    """Return a rules 1 state with a row in every table."""
    result = State.genesis()
    key, stale = Origin(key="ab" * 16), Origin(key="cd" * 16)
    log: list[tuple[int, list[Command | CommandEnvelope]]] = [
        (1_000, [node("n1", ("A100", "T4"), cpu=8000, memory=8192, attributes=(("zone", "east"),))]),
        (1_000, [node("gone", cpu=1000), node("n2", cpu=4000, disk__nvme=2048, static=True)]),
        (1_000, [provider("openai", api_quota__openai=60_000), quota("team", cpu=9000)]),
        (1_000, [quota("auditor", "team", cpu=6000, gpu=2000), CommandEnvelope(allocate(cpu=1), stale)]),
        (700_000, [commands.Tick(), commands.OpenSession(), commands.RemoveNode("gone", force=True)]),
        (700_100, [CommandEnvelope(allocate("auditor", cpu=2000, gpu=500, api_quota__openai=1000),
                                   Origin("local", 2, 1))]),
        (700_200, [CommandEnvelope(allocate("policy", cpu=500, count=2, lease_ttl_ms=60_000, duration_ms=600_000),
                                   key)]),
        (700_300, [reserve("auditor", cpu=1000, gpu=1000, start_ms=700_400, duration_ms=100_000)]),
        (700_300, [reserve("risk", disk__nvme=1024, start_ms=800_000, duration_ms=1_000)]),
        (700_400, [allocate("auditor", cpu=400, reservation_id=6)]),
        (700_500, [allocate("gap", cpu=7000, wait_ms=50_000, constraints=CONSTRAINTS[:1])]),
        (700_500, [allocate("gap", cpu=1500, wait_ms=90_000, count=6, gang=True, priority=1)]),
        (700_600, [commands.Release(4, 3, "policy"), commands.Drain("n2", 900_000)]),
        (700_650, [MeasureNode("n1", (("cpu", 900), ("memory", 100)), 600_000)]),
        (700_700, [commands.TakeLead("r2", 50), commands.Cordon("n1"), commands.SetQueue(ageing_ms=100)]),
    ]  # fmt: skip
    for index, (at_ms, batch) in enumerate(log, 1):
        block_of = [
            one if isinstance(one, CommandEnvelope) else CommandEnvelope(one) for one in batch
        ]
        apply(result, Entry(at_ms, "r1", tuple(block_of)), index)
    return result


def throttled_state() -> State:
    """A rules 2 state with a throttled node, holds, a waiter, a fallback lease and a rate cut."""
    spec = throttle.LimitSpec((throttle.Rate("requests", 600, 60_000, 50),), 10, 2)
    caller = throttle.Caller("llm", "a_1", "a", commands.HIGH)
    owner = throttle.Caller("", "", "", commands.HIGH, allocation_id=1)
    script = (
        commands.SwitchRules(2),
        node("n1", cpu=8000),
        node("llm", provider=True, api_quota=600_000),
        allocate(api_quota=60_000),
        commands.SetQueue(cpu_threshold=80, memory_threshold=85),
        commands.MeasureNode("n1", (("cpu", 900),), 60_000),
        throttle.SetRateLimit("llm", "", spec),
        throttle.SetRateLimit("llm", "agent:a_1", spec),
        throttle.DrawRate(caller, "busy", 1, need=COSTS[4], fallback=True),
        throttle.AcquirePermit(owner, "p", COSTS[0], hold_ms=60_000),
        throttle.DrawRate(caller, "waiter", 1, need=(("requests", 38),), wait=True),
        throttle.DeleteRateLimit("llm", "agent:a_1"),
        throttle.SettlePermit("llm", "p", True, COSTS[1], FEEDBACK),
    )
    return _run(script)


def _run(script) -> State:
    built = State.genesis()
    for index, command in enumerate(script, 1):
        result = apply(built, Entry(1_000 + index, "r1", (CommandEnvelope(command),)), index)
        assert result.outcomes[0].rejection is None, command
    return built


def pooled_state() -> State:
    """A rules 2 state with an eviction, an order, a series, a trigger and an idle reservation."""
    window = {"cpu": 1000, "start_ms": 0, "duration_ms": 60_000}
    script = (
        commands.SwitchRules(2),
        node("n1", cpu=8000),
        allocate("guest", cpu=1000),
        pools.SetPool(
            "secure", dedicated_to=("a",), capacity=CPU, min_nodes=2, max_nodes=2, startup_ms=60_000
        ),
        pools.MoveNodes(("n1",), "secure", pools.DRAIN),
        pools.ScalePool("secure"),
        reserve(**window, shared_with=("a",), idle_ms=30_000),
        reserve(**window, trigger="w", trigger_on=templates.ON_WORKFLOW_END, wait_ms=60_000),
        reserve(**window | {"cpu": 8000}, cron="0 * * * *", timezone="UTC"),
        templates.ExtendSeries(6, (3_600_000,)),
    )
    return _run(script)


def adjusted_state() -> State:
    """Return a state whose configured and effective quota limits differ."""
    rule = Adjustment(
        "busy", (Condition(FLEET, 700, below=True),), LIMIT, 250, True, lasts_ms=600_000
    )
    team = QuotaNode("team", "root", (("cpu", 4000),), allowance=QuotaSpec(adjustments=(rule,)))
    result = State.genesis()
    apply(
        result,
        Entry(
            1_000,
            "r1",
            (CommandEnvelope(node("n1", cpu=8000)), CommandEnvelope(commands.ApplyQuotas((team,)))),
        ),
        1,
    )
    return result
