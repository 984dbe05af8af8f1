"""The snapshot section for access control: a header and one list of records per table."""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

import msgpack

from raftalloc.core.encoding.layout import pack
from raftalloc.core.model.cluster import access
from raftalloc.core.model.nested import decode_nested, encode_nested
from raftalloc.core.state.access import Access


def encode_access(tables: Access) -> Iterator[bytes]:
    """Capture the state now, and return an iterator that encodes one record per step."""
    optional = [tables.node_owners, tables.protected_time, tables.revoked_tokens]
    while optional and not optional[-1]:
        optional.pop()
    header = pack([tables.version, tables.default_role, list(tables.bindings), *optional])
    lists: list[Sequence[Any]] = [tables.all_bindings()]
    lists += (
        list(each.values()) for each in (tables.roles, tables.tokens, tables.revoked, tables.limits)
    )
    array = msgpack.Packer().pack_array_header
    encoded = (chain([array(len(each))], map(pack, map(encode_nested, each))) for each in lists)
    return chain([array(1 + len(lists)), header], *encoded)


def decode_access(packed: Sequence[Any]) -> Access:
    (version, default_role, principals, *optional), bindings, roles, tokens, revoked, limits = (
        packed
    )
    tables = Access()
    tables.version, tables.default_role = int(version), str(default_role)
    tables.node_owners, protected_time = dict(*optional[:1]), dict(*optional[1:2])
    revoked_tokens = dict(*optional[2:])
    tables.revoked_tokens = {digest: tuple(each) for digest, each in revoked_tokens.items()}
    tables.protected_time = {name: list(map(tuple, each)) for name, each in protected_time.items()}
    tables.bindings = dict.fromkeys(principals, ())
    for binding in _decode(access.RoleBound, bindings):
        tables.bindings[binding.principal] += (binding,)
    tables.roles = {each.name: each for each in _decode(access.RoleDefined, roles)}
    tables.tokens = {each.digest: each for each in _decode(access.TokenIssued, tokens)}
    tables.revoked = {each.serial: each for each in _decode(access.CertificateRevoked, revoked)}
    tables.limits = {each.principal: each for each in _decode(access.PrincipalLimitsSet, limits)}
    return tables


def _decode(record_type: Any, records: Sequence[Any]) -> Iterator[Any]:
    return (decode_nested(record_type, each) for each in records)
