"""The snapshot section for rate limits: [header, limits, groups of holders] per provider.

Lists of circuits, tallies, traffic and team trees follow only if there are any, so older rules keep their bytes.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgpack

from raftalloc.core.encoding.fields import StringTableBuilder
from raftalloc.core.encoding.layout import Layout, pack
from raftalloc.core.model.nested import decode_nested, encode_nested
from raftalloc.core.model.throttling.throttle import Circuit, LimitSpec
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.throttle.buckets import Bucket, Limit
from raftalloc.core.state.throttle.limits import (
    CallCounts,
    Health,
    Provider,
    Tally,
    Throttle,
    Witness,
)
from raftalloc.core.state.throttle.teams import SavedTeam, SavedTree, restore_trees, save_trees
from raftalloc.core.throttle.copies import capture_limits

_HOLDERS: Final = Layout(RateDrawn)
_HOLDERS_PER_STEP: Final = 256
_HEALTH_FIELDS_MIN: Final = 9


def encode_throttle(throttle: Throttle, strings: StringTableBuilder) -> Iterator[bytes]:
    """Capture the state now, and return an iterator that encodes it in small steps."""
    captured = [
        (
            (name, each.clock, _trim(each.health)),
            len(each.limits),
            capture_limits(each),
            list(each.holders.values()),
            _capture_tables(each),
        )
        for name, each in throttle.providers.items()
    ]

    def pieces() -> Iterator[bytes]:
        array = msgpack.Packer().pack_array_header
        yield array(len(captured))
        for header, limit_count, limits, holders, tables in captured:
            yield array(3 + len(tables)) + pack(header) + array(limit_count)
            yield from map(_pack_limit, limits)
            starts = range(0, len(holders), _HOLDERS_PER_STEP)
            yield array(len(starts))
            for start in starts:
                group = holders[start : start + _HOLDERS_PER_STEP]
                yield pack([len(group), *_HOLDERS.pack(group, strings)])
            for table in tables:
                yield array(len(table))
                yield from map(pack, table)

    return pieces()


def decode_throttle(packed: Sequence[Any], strings: Sequence[str]) -> Throttle:
    throttle = Throttle()
    for (name, clock, health), limits, groups, *tables in packed:
        provider = throttle.providers[name] = Provider(name, _unpack_health(health), clock)
        circuits, tallies, traffic, trees = (*tables, (), (), (), ())[:4]
        for key, seconds in traffic:
            provider.traffic[Circuit(*key)] = tuple(map(tuple, seconds))
        provider.circuits = {Circuit(*key): _unpack_health(each) for key, each in circuits}
        for key, (counts, seen, healthy_ms) in tallies:
            witnesses = tuple(Witness(Circuit(*part), *times) for part, *times in seen)
            provider.tallies[Circuit(*key)] = Tally(CallCounts(*counts), witnesses, healthy_ms)
        for limit in map(_unpack_limit, limits):
            provider.put_limit(limit)
            provider.index_spec(limit)
            throttle.limit_count += limit.is_configured
        for count, *columns in groups:
            for record in _HOLDERS.unpack(columns, strings, count):
                throttle.put_holder(record)
        provider.trees = restore_trees(map(_unpack_tree, trees), provider.holders.values())
    return throttle


def _capture_tables(provider: Provider) -> list[Sequence[object]]:
    tables: list[Sequence[object]] = [
        [(key, _without_empty_pace(each)) for key, each in provider.circuits.items()],
        list(provider.tallies.items()),
    ]
    if provider.traffic or provider.trees:
        tables.append(list(provider.traffic.items()))
    if provider.trees:
        tables.append(list(map(_pack_tree, save_trees(provider.trees))))
    return tables if any(tables) else []


def _pack_tree(tree: SavedTree) -> Sequence[object]:
    """Write the numbers as text, because tags can exceed 64 bits."""
    scope, rank, teams = tree
    return scope, rank, [(depth, name, *map(str, numbers)) for depth, name, numbers in teams]


def _unpack_tree(packed: Sequence[Any]) -> SavedTree:
    scope, rank, rows = packed
    teams = [SavedTeam(depth, name, tuple(map(int, numbers))) for depth, name, *numbers in rows]
    return scope, rank, teams


def _trim(health: Health) -> Sequence[object]:
    if any(health[_HEALTH_FIELDS_MIN:]):
        return _without_empty_pace(health)
    return health[:_HEALTH_FIELDS_MIN]


def _without_empty_pace(health: Health) -> Sequence[object]:
    return health if health.base_rate or health.cut_by else health[:-2]


def _unpack_health(packed: Sequence[Any]) -> Health:
    counts, probers, *rest = packed
    health = Health(CallCounts(*counts), tuple(probers), *rest)
    return health._replace(
        opened_by=tuple(health.opened_by),
        stopped_by=tuple(map(tuple, health.stopped_by)),
        cut_by=tuple(map(tuple, health.cut_by)),
    )


def _pack_limit(limit: Limit) -> bytes:
    return pack(
        [
            limit.scope,
            encode_nested(limit.spec),
            limit.updated_ms,
            list(map(_pack_bucket, limit.buckets)),
            list(map(_pack_bucket, limit.retired)),
            limit.held,
            limit.leases,
            encode_nested(limit.leased_spec),
            limit.sweep_ms,
            *limit.prepaid,
        ]
    )


def _unpack_limit(packed: Sequence[Any]) -> Limit:
    scope, spec, updated_ms, buckets, retired, held, leases, leased_spec, sweep_ms, *prepaid = (
        packed
    )
    return Limit(
        scope,
        decode_nested(LimitSpec, spec),
        updated_ms,
        tuple(map(_unpack_bucket, buckets)),
        tuple(map(_unpack_bucket, retired)),
        tuple(map(tuple, held)),
        tuple(map(tuple, leases)),
        decode_nested(LimitSpec, leased_spec),
        sweep_ms,
        tuple(map(tuple, prepaid)),
    )


def _pack_bucket(bucket: Bucket) -> list[Any]:
    """Split the level, which can exceed 64 bits, into whole tokens and a remainder."""
    return [*bucket[:-1], *divmod(bucket.level, bucket.scale)]


def _unpack_bucket(packed: Sequence[Any]) -> Bucket:
    *shape, tokens, remainder = packed
    bucket = Bucket(*shape)
    return bucket.with_level(tokens * bucket.scale + remainder)
