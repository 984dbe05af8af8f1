"""A revoked token is remembered, within a bound, until it would have expired."""

import msgpack

from raftalloc.core.codec.access import decode_access, encode_access
from raftalloc.core.model.cluster import access
from tests.core.support.harness import Harness


def issue_and_revoke(harness, digest):
    token_id = harness.submit(access.IssueToken(digest, "acme", 1_000)).subject
    harness.submit(access.RevokeToken(token_id))


def test_revoked_token_survives_a_snapshot_and_is_forgotten_after_its_expiry():
    harness = Harness()
    issue_and_revoke(harness, "a")
    tables = harness.state.access
    restored = decode_access(msgpack.unpackb(b"".join(encode_access(tables))))
    assert restored.revoked_tokens == tables.revoked_tokens
    assert tables.revoked_tokens["a"][0] == "acme"
    harness.advance(1_000)
    issue_and_revoke(harness, "b")
    assert list(harness.state.access.revoked_tokens) == ["b"]


def test_oldest_revoked_token_makes_room(monkeypatch):
    monkeypatch.setattr(access, "TOKENS_MAX", 2)
    harness = Harness()
    for digest in "abc":
        issue_and_revoke(harness, digest)
    assert list(harness.state.access.revoked_tokens) == ["b", "c"]
