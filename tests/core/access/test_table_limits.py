"""Former principals, old revocations and tenants' resource kinds do not lock out the operator."""

import pytest

from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import HIGH, SetQuota
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.model.records import DONE
from raftalloc.core.model.rules import RULES_3
from raftalloc.core.query.table_sizes import nearly_full_tables
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.commands import code_of, node, quota
from tests.core.support.harness import Harness

NO_DEFAULT_ROLE = access.SetDefaultRole(access.NO_ROLE)


def bind(principal):
    return access.Bind(principal, "agent", "", "", HIGH)


@pytest.fixture
def former_principals(monkeypatch):
    """Return commands that fill the table with two principals that have lost their bindings."""
    monkeypatch.setattr(access, "PRINCIPALS_MAX", 3)
    return bind("ann"), bind("bob"), access.Unbind("ann"), access.Unbind("bob")


def test_former_principal_is_forgotten_only_without_a_default_role(former_principals):
    harness = Harness(*former_principals)
    assert code_of(harness.submit(bind("new"))) == "LIMIT_REACHED"
    (full,) = nearly_full_tables(harness.state)
    assert "default-role none" in full.remedy

    assert harness.submit(NO_DEFAULT_ROLE, bind("new")).status == DONE
    assert list(harness.state.access.bindings) == [access.LOCAL, "bob", "new"]
    assert nearly_full_tables(harness.state) == []


def test_former_owner_does_not_regain_its_node(former_principals):
    claim = access.ClaimNodes(principal="ann", node_ids=("n1",))
    harness = Harness(node("n1", cpu=1), claim, *former_principals, NO_DEFAULT_ROLE)
    assert harness.submit(bind("new")).status == DONE
    assert harness.state.access.node_owner("n1") == ""


def test_rules_3_keep_former_principals(former_principals):
    harness = Harness(*former_principals, NO_DEFAULT_ROLE, rules=RULES_3)
    assert code_of(harness.submit(bind("new"))) == "LIMIT_REACHED"


def test_revocations_are_limited_only_before_rules_4(monkeypatch):
    monkeypatch.setattr(access, "REVOCATIONS_MAX", 0)
    revoke = access.RevokeCertificate("1f", "lost")
    assert code_of(Harness(rules=RULES_3).submit(revoke)) == "LIMIT_REACHED"
    assert Harness().submit(revoke).status == DONE


@pytest.mark.parametrize("rules", [RULES_3, RULES_VERSION])
def test_scoped_caller_leaves_the_last_kinds_to_the_operator_from_rules_4(rules):
    harness = Harness(quota("team"), rules=rules, replicas=None)
    free = KINDS_MAX - len(harness.state.kinds)
    limits = tuple((f"disk.d{number:02}", 1) for number in range(free))
    scoped = harness.submit(SetQuota("a", "team", limits, within=("team",)))
    assert (scoped.status == DONE) == (rules == RULES_3)
    assert harness.submit(SetQuota("b", "team", limits)).status == DONE
