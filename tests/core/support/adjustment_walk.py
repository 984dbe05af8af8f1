"""Rules that adjust quotas, for walks: all sorts of them, which push each other."""

from __future__ import annotations

from raftalloc.core.model import adjustments as rules
from raftalloc.core.model import commands
from raftalloc.core.model.adjustments import Adjustment, Condition
from raftalloc.core.model.quota_spec import Allowance, QuotaNode
from tests.core.support.choices import Dice
from tests.core.support.commands import vector
from tests.core.support.walk import LIMITS, ONE_IN_EIGHT, ONE_IN_FOUR, ONE_IN_TWO, QUOTAS, Walk


def adjust(walk: Walk, dice: Dice) -> None:
    """Rules that change a node by themselves, much sooner again than the server lets them."""
    amounts = vector({"cpu": dice.pick(LIMITS), "api_quota": dice.pick(LIMITS)})
    made = tuple(_adjustment(walk, dice, name) for name in dice.pick(("a", "b", "ab", "abc")))
    nominal, borrowing = (dice.pick(((), amounts)) for _ in range(2))
    allowance = Allowance(nominal, borrowing, soft=dice.pick(ONE_IN_EIGHT), adjustments=made)
    name = dice.pick(QUOTAS)
    parent = "" if name == "root" else dice.pick(("", "", *QUOTAS))
    walk.ask(dice, commands.ApplyQuotas((QuotaNode(name, parent, amounts, 1000, allowance),)))


def _adjustment(walk: Walk, dice: Dice, name: str) -> Adjustment:
    measures = (
        (rules.WAITS, 1000),
        (rules.WAITS, 1),
        (rules.WAITING, 1),
        (rules.FLEET, 300),
        (rules.LIMIT, 500),
        (rules.NOMINAL, 500),
    )
    conditions = tuple(
        Condition(*dice.pick(measures), below=dice.pick(ONE_IN_TWO))
        for _ in range(dice.pick((1, 2)))
    )
    target = dice.pick((rules.LIMIT, rules.LIMIT, rules.NOMINAL, rules.BORROWING, rules.WEIGHT))
    bounds = vector({"cpu": dice.pick(LIMITS)}) if dice.pick(ONE_IN_FOUR) else ()
    return Adjustment(
        name,
        conditions,
        target,
        by=dice.pick((-500, 200, 1000, 3000)),
        share=target == rules.WEIGHT or dice.pick(ONE_IN_TWO),
        kind="cpu" if target != rules.WEIGHT else "",
        lasts_ms=dice.pick((0, 500, 3000)),
        cooldown_ms=dice.pick((100, 1000)),
        bounds=bounds,
        expires_ms=walk.now_ms + 20_000 if dice.pick(ONE_IN_FOUR) else 0,
    )
