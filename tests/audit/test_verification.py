"""Offline verification names the first fault in an export."""

import asyncio
import io
import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.audit import export
from raftalloc.audit.chain import BrokenTrail
from raftalloc.audit.checkpoints import Trust
from raftalloc.audit.records import RecordFilter
from raftalloc.audit.verification import verify_export
from raftalloc.core.model.commands import SetQuota
from raftalloc.service.reads import audit
from tests.audit.support import DEFAULT, open_log
from tests.security.external_ca import install, issue_ca, issue_leaf
from tools.support.certificates import Authority


def export_lines(files, wanted=DEFAULT, by="alice"):
    """Return three parts of four records. The checkpoints are items 0, 5 and 10."""

    async def scenario():
        async with open_log(files) as log:
            for amount in range(1, 12):
                log.add(SetQuota("team", "", (("cpu", amount * 1000),)), by=by)
            return await log.export(wanted)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(audit, "PART_RECORDS", 4)
        return asyncio.run(scenario()).splitlines(keepends=True)


def verify(lines, ca_pem=b"", **options):
    return verify_export(io.BytesIO(b"".join(lines)), Trust(ca_pem, **options))


def fault(lines, ca_pem=b"", **options):
    with pytest.raises(BrokenTrail) as raised:
        verify(lines, ca_pem, **options)
    return raised.value


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("tls"), "g")


@pytest.fixture(scope="module")
def lines(authority):
    return export_lines(authority.replica("n1"))


def recompute(lines):
    chain, rebuilt = export.CHAIN_START, []
    for line in lines:
        if line.startswith(b'{"index"'):
            chain = export.next_chain(chain, export.content_of(line))
            rebuilt.append(export.to_line(export.content_of(line), chain))
        else:
            rebuilt.append(line)
    return rebuilt


def edited(lines, at, old=b"alice", new=b"carol"):
    assert old in lines[at]
    return [*lines[:at], lines[at].replace(old, new, 1), *lines[at + 1 :]]


def swapped(lines, a, b):
    return [lines[{a: b, b: a}.get(at, at)] for at in range(len(lines))]


def test_untouched_export_verifies(lines, authority):
    result = verify(lines, authority.ca.certificate)
    assert (result.count, result.signers, result.cluster_id) == (12, ["n1"], "g")
    assert json.loads(lines[-1])["summary"] == "limits.cpu: 10 -> 11"


RECORD_FAULTS = {
    "edited": (lambda f: edited(f, 7), "altered", 7),
    "time edited": (lambda f: edited(f, 7, b'"time":"2027', b'"time":"2026'), "altered", 7),
    "key repeated": (
        lambda f: edited(f, 7, b',"chain"', b',"principal":"x","chain"'),
        "altered",
        7,
    ),
    "renumbered": (lambda f: edited(f, 7, b'"sequence":0', b'"sequence":3'), "altered", 7),
    "garbled": (lambda f: [*f[:7], b"\xff{\n", *f[8:]], "altered", 7),
    "removed": (lambda f: f[:7] + f[8:], "missing", 7),
    "last of a part removed": (lambda f: f[:9] + f[10:], "missing", 9),
    "range removed": (lambda f: f[:3] + f[12:], "missing", 3),
    "swapped": (lambda f: swapped(f, 7, 8), "reordered", 7),
    "swapped across parts": (lambda f: swapped(f, 2, 12), "reordered", 2),
    "repeated": (lambda f: f[:8] + f[7:], "inserted", 8),
    "forged": (lambda f: edited(f, 7)[:8] + f[7:], "inserted", 7),
    "tail cut": (lambda f: f[:13], "truncated", 13),
    "cut within a line": (lambda f: [*f[:14], f[14][:50]], "truncated", 14),
}


@pytest.mark.parametrize("is_recomputed", [False, True], ids=["plain", "chain recomputed"])
@pytest.mark.parametrize("case", RECORD_FAULTS)
def test_first_bad_record_is_named(lines, authority, case, is_recomputed):
    change, problem, at = RECORD_FAULTS[case]
    changed = change(lines)
    if is_recomputed and case != "cut within a line":
        changed = recompute(changed)
    error, record = fault(changed, authority.ca.certificate), json.loads(lines[at])
    assert (error.problem, error.line) == (problem, at + 1)
    assert f"record {record['index']}.{record['sequence']}" in str(error)


@pytest.mark.parametrize(
    ("change", "problem", "line"),
    [
        (lambda f: f[:10], "truncated", 11),
        (lambda f: f[:5] + f[10:], "missing", 6),
        (lambda f: f[5:], "missing", 1),
        (lambda f: f[1:], "missing", 1),
        (lambda f: f[:5] + f[6:], "missing", 6),
        (lambda f: f[:5] + f[10:] + f[5:10], "reordered", 6),
        (lambda f: [*f, f[-1]], "inserted", 16),
        (lambda f: [*f, b"\n"], "inserted", 16),
        (lambda f: edited(f, 5, b'"principal":""', b'"principal":"x"'), "altered", 6),
        (lambda f: edited(f, 5, b'"signature"', b'"note":"approved","signature"'), "altered", 6),
        (lambda f: [each.replace(b"\n", b"\r\n") for each in f], "altered", 1),
        (lambda _: [], "unreadable", 1),
        (lambda _: [b'{"checkpoint":' + b"[" * 100_000 + b"\n"], "altered", 1),
    ],
)
def test_faults_between_records_are_located(lines, authority, change, problem, line):
    error = fault(change(lines), authority.ca.certificate)
    assert (error.problem, error.line) == (problem, line)


@pytest.mark.slow
@given(data=st.data())
def test_any_changed_byte_is_found_on_its_line(lines, authority, data):
    at = data.draw(st.integers(0, len(lines) - 1))
    line = bytearray(lines[at])
    line[data.draw(st.integers(0, len(line) - 1))] ^= data.draw(st.integers(1, 255))
    assert fault([*lines[:at], line, *lines[at + 1 :]], authority.ca.certificate).line == at + 1


def test_parts_of_other_genuine_exports_cannot_be_spliced_in(lines, authority):
    files = authority.replica("n1")
    for other in (
        export_lines(files, RecordFilter(principal="alice")),
        export_lines(files, by="bob"),
    ):
        assert fault(lines[:5] + other[5:], authority.ca.certificate).line == 6


def test_rewritten_export_needs_the_key_of_the_replica(tmp_path):
    root = issue_ca("root")
    client = issue_leaf(root, uris=["spiffe://raftalloc/g/client/n1"])
    chains = {
        "client": [client],
        "issued by a client": [issue_leaf(client), client],
        "other CA": [issue_leaf(other := issue_ca("root")), other],
        "other cluster": [issue_leaf(root, uris=["spiffe://raftalloc/h/replica/n1"])],
        "expired": [issue_leaf(root, days=(-9, -2))],
    }
    for name, chain in chains.items():
        forged = export_lines(install(tmp_path, chain, [root]))
        assert fault(forged, root.pem, allow_unsigned=True).problem == "untrusted", name


@pytest.mark.parametrize("key", ["rsa", "p384", "ed25519"])
def test_other_keys_and_intermediates_verify_against_the_root(tmp_path, key):
    root = issue_ca("root", key=key)
    intermediate = issue_ca("intermediate", root)
    leaf = issue_leaf(intermediate, key=key)
    files = install(tmp_path, [leaf, intermediate], [root])
    (tmp_path / "both.pem").write_bytes(leaf.pem + intermediate.pem + leaf.key_pem())
    signed = export_lines(replace(files, certificate=str(tmp_path / "both.pem")))
    assert verify(signed, root.pem).signers == ["n1"]
    assert b"PRIVATE" not in b"".join(signed)
    assert fault(edited(signed, 0, b'"name":""', b'"name":"x"'), root.pem).problem == "altered"


def test_unsigned_export_passes_only_on_request(authority):
    unsigned = export_lines(None)
    assert fault(unsigned, authority.ca.certificate).problem == "unsigned"
    assert not verify(unsigned, allow_unsigned=True).is_signed
    assert fault(edited(unsigned, 7), allow_unsigned=True).line == 8
