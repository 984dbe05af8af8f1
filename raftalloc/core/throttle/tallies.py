"""Count outcomes by caller, team and model, and find the widest breaker that they should open.

The circuits form a tree, with a breaker for each: a caller's own, then its team's for that model,
then the model's, then the whole provider. Each has a *tally* of recent outcomes. The whole
provider's counts only calls that name no model, so one model's failures cannot open it.

A tally also has *witnesses*: the last few circuits just below it that reported, each with `healthy_ms`,
when a caller in it was last mostly succeeding. So a report takes constant work.

A breaker opens only if its tally is failing and none of its witnesses is succeeding. For example,
one agent fails all its calls, while another agent of the same team succeeds. Only the first agent's
own breaker opens, however many of the team's calls it made.
"""

from operator import attrgetter
from typing import Final

from raftalloc.core.model.throttling.throttle import WHOLE_PROVIDER, Circuit
from raftalloc.core.model.throttling.throttle_events import CallsReported, circuit_of
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.state.throttle.limits import Provider, Tally, Witness
from raftalloc.core.throttle.circuits import Membership, breaker_path

TALLIES_MAX: Final = 16_384
"""Per provider. Beyond this, the least recently reported is forgotten."""
WITNESSES_MAX: Final = 8
_REMOVALS_MAX: Final = 8
"""Tallies removed per report. A report adds at most four, so removal keeps up."""
_EMPTY: Final = Tally()
_HEALTHY_MS: Final = attrgetter("healthy_ms")


def count(provider: Provider, event: CallsReported, now_ms: int) -> None:
    """Add reported outcomes to the tallies."""
    policy = provider.spec().breaker
    tallies = provider.tallies
    path = breaker_path(circuit_of(event), event.team)
    # Walk up the tree. Each circuit becomes the newest witness of the next. Without a model, `path`
    # already ends with the whole provider, so drop the duplicate.
    witness = None
    for circuit in dict.fromkeys((*path, WHOLE_PROVIDER)):
        counts, witnesses, _ = tallies.pop(circuit, _EMPTY)
        counts = counts.slide(policy.window_ms, now_ms)
        if circuit in path:  # False only for the whole provider, when the calls name a model.
            counts = counts.add(event.successes, event.failures)
        if witness is None:  # The caller's own circuit.
            is_failing = counts.is_failing(policy.failure_percent, minimum_calls=1)
            # 0 withdraws any earlier success, so a failing caller no longer vouches for the others.
            healthy_ms = 0 if is_failing else now_ms
        else:
            witnesses = _add_witness(witnesses, witness, after_ms=now_ms - policy.window_ms)
            healthy_ms = max(map(_HEALTHY_MS, witnesses))
        tallies[circuit] = Tally(counts, witnesses, healthy_ms)
        witness = Witness(circuit, now_ms, healthy_ms)
    drop_stale(provider, now_ms)


def drop_stale(provider: Provider, now_ms: int) -> None:
    """Remove a few of the tallies that are out of date, or beyond `TALLIES_MAX`."""
    tallies = provider.tallies
    # Reinserting keeps the tallies in order of their last report, so the stale ones come first.
    # `since_ms` can precede the last report by half a window, so one window would be too little.
    stale_ms = now_ms - 2 * provider.spec().breaker.window_ms
    for _ in range(min(len(tallies), _REMOVALS_MAX)):
        oldest = next(iter(tallies.values()))
        if len(tallies) <= TALLIES_MAX and oldest.counts.since_ms > stale_ms:
            break
        tallies.popitem(last=False)


def clear(provider: Provider, circuit: Circuit) -> None:
    """Forget the outcomes that opened a breaker: its tally, and those of its witnesses, recursively."""
    for witness in provider.tallies.pop(circuit, _EMPTY).witnesses:
        clear(provider, witness.circuit)


def is_succeeding(provider: Provider, circuit: Circuit, now_ms: int) -> bool:
    """Return whether some caller in a circuit mostly succeeded within the breaker's window."""
    healthy_ms = provider.tallies.get(circuit, _EMPTY).healthy_ms
    # The floor keeps a `healthy_ms` of 0, which means "not succeeding", outside every window.
    return healthy_ms > max(0, now_ms - provider.spec().breaker.window_ms)


def serves_other_models(provider: Provider, model: str) -> bool:
    """Return whether the provider's recent reports include a model other than this one."""
    witnesses = provider.tallies.get(WHOLE_PROVIDER, _EMPTY).witnesses
    return any(witness.circuit.model not in ("", model) for witness in witnesses)


def find_failing(member: Membership, now_ms: int) -> tuple[Circuit, bool] | None:
    """Return the breaker to open after a caller's report, and whether no one else failed in it.

    Walk from the caller's own circuit up to its model's, stopping at the first in which someone is
    succeeding. Choose the widest that is failing and that `_may_open` allows.
    """
    provider = member.provider
    policy = member.provider.spec().breaker
    if is_succeeding(provider, member.own, now_ms):
        return None
    widest = None
    is_alone = True  # Until a circuit on the path shows that another caller has reported too.
    for circuit in member.path:
        # Lifting a block removes a provider that has no other state, and its tallies with it.
        tally = provider.tallies.get(circuit, _EMPTY)
        # Without a model, the last circuit is the whole provider. Its witnesses include other models,
        # which do not count as reporters.
        reporters = sum(witness.circuit.model == circuit.model for witness in tally.witnesses)
        has_others = reporters > 1
        if is_succeeding(provider, circuit, now_ms):
            break
        if has_others:
            is_alone = False
        if is_alone and not circuit.agent and is_succeeding(provider, WHOLE_PROVIDER, now_ms):
            continue  # Another model works, and only this caller says that this one does not.
        is_failing = tally.counts.is_failing(policy.failure_percent, policy.minimum_calls)
        if is_failing and _may_open(member, circuit, has_others):
            widest = circuit, is_alone
    return widest


def _may_open(member: Membership, circuit: Circuit, has_others: bool) -> bool:
    """Keep the failures of one agent of a configured quota, or of one such quota, from spreading.

    `has_others` says that more than one circuit just below this one has reported. Callers of the
    default team need no second reporter. Those with their own account with the provider cannot open the
    breaker of the default team or of a model.
    """
    # Whether the caller uses the provider's common account, and not one of its quota or its own.
    shares_account = member.account == WHOLE_PROVIDER
    is_default_team = member.team == DEFAULT
    if circuit.agent:  # The caller's own breaker.
        return True
    if circuit.quota:  # Its team's.
        return shares_account if is_default_team else has_others
    return shares_account and (has_others or is_default_team)  # The model's.


def _add_witness(
    witnesses: tuple[Witness, ...], new: Witness, after_ms: int
) -> tuple[Witness, ...]:
    """Append a witness. Drop its earlier entry, those not seen since `after_ms`, and any surplus."""
    kept = [old for old in witnesses if old.seen_ms > after_ms and old.circuit != new.circuit]
    if len(kept) == WITNESSES_MAX:
        if new.circuit.agent:
            # Many failing agents in a row show an outage, so even a healthy one is displaced.
            del kept[0]
        else:
            # Failing teams or models say nothing about a healthy one, so that is kept.
            kept.remove(min(kept, key=_HEALTHY_MS))
    return (*kept, new)
