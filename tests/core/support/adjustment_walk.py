"""Random quota adjustment rules that interact with each other."""

from raftalloc.core.model import commands
from raftalloc.core.model.quotas import adjustments as rules
from raftalloc.core.model.quotas.adjustments import Adjustment, Condition
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from tests.core.support.commands import vector
from tests.core.support.walk import LIMITS, ONE_IN_EIGHT, ONE_IN_FOUR, ONE_IN_TWO, QUOTAS, Walk
from tools.support.choices import RandomSource


def adjust(walk: Walk, rng: RandomSource) -> None:
    """Set a quota's rules, with shorter cooldowns than the server allows."""
    amounts = vector({"cpu": rng.choice(LIMITS), "api_quota": rng.choice(LIMITS)})
    adjustments = tuple(
        _adjustment(walk, rng, name) for name in rng.choice(("a", "b", "ab", "abc"))
    )
    nominal, borrowing = (rng.choice(((), amounts)) for _ in range(2))
    spec = QuotaSpec(nominal, borrowing, soft=rng.choice(ONE_IN_EIGHT), adjustments=adjustments)
    name = rng.choice(QUOTAS)
    parent = "" if name == "root" else rng.choice(("", "", *QUOTAS))
    walk.submit(rng, commands.ApplyQuotas((QuotaNode(name, parent, amounts, 1000, spec),)))


def _adjustment(walk: Walk, rng: RandomSource, name: str) -> Adjustment:
    measures = (
        (rules.OLDEST_WAIT, 1000),
        (rules.OLDEST_WAIT, 1),
        (rules.PENDING_COUNT, 1),
        (rules.FLEET, 300),
        (rules.LIMIT, 500),
        (rules.NOMINAL, 500),
    )
    conditions = tuple(
        Condition(*rng.choice(measures), below=rng.choice(ONE_IN_TWO))
        for _ in range(rng.choice((1, 2)))
    )
    target = rng.choice((rules.LIMIT, rules.LIMIT, rules.NOMINAL, rules.BORROWING, rules.WEIGHT))
    bounds = vector({"cpu": rng.choice(LIMITS)}) if rng.choice(ONE_IN_FOUR) else ()
    return Adjustment(
        name,
        conditions,
        target,
        by=rng.choice((-500, 200, 1000, 3000)),
        share=target == rules.WEIGHT or rng.choice(ONE_IN_TWO),
        kind="cpu" if target != rules.WEIGHT else "",
        lasts_ms=rng.choice((0, 500, 3000)),
        cooldown_ms=rng.choice((100, 1000)),
        bounds=bounds,
        expires_ms=walk.now_ms + 20_000 if rng.choice(ONE_IN_FOUR) else 0,
    )
