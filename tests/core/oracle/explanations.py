"""Check `explain` against the reference model."""

from raftalloc.core.model.records import FITS_NOW, MUST_WAIT, NEVER_FITS
from tests.core.oracle import admission
from tests.core.oracle.reference import Request, World

QUOTA_CODES = ("QUOTA_EXCEEDED", "BUDGET_EXCEEDED")


def check_explanation(world: World, explanation, source: admission.Source) -> None:
    request, members = Request.of(source), admission.members_of(source)
    assert explanation.nodes == sum(not row.event.provider for row in world.rows.values())
    if source.reservation_id:
        assert explanation.verdict == MUST_WAIT
        assert explanation.blockers
        return
    if any(kind not in world.known_kinds() for kind, _ in source.demand):
        assert explanation.verdict == NEVER_FITS
        return
    assert explanation.verdict != MUST_WAIT or world.members_on_empty_fleet(request) >= members
    assert (explanation.blockers == ()) == (explanation.verdict == FITS_NOW)
    if request.on_node():
        filtered = sum(count for _, count in explanation.filtered)
        assert filtered + explanation.feasible == explanation.nodes
    if admission.imposed_ends(world, source):
        return
    named = {(each.subject, each.kind) for each in explanation.blockers if each.code in QUOTA_CODES}
    if (
        explanation.starting
    ):  # The blockers of a job array are those of its first member that waits.
        members = min(explanation.starting + 1, explanation.members)
    exceeded = set(world.over_quota(request, members, admission.end_of(world, source)))
    assert named >= exceeded
    # An explanation also allows for the plans that the request itself would cause.
    assert named == exceeded or (
        (world.waiting and admission.has_quota_rules(world, source.agent_type))
        or admission.quota_may_be_held(world, source)
    )
