"""Find the revocations that an archive recorded after a backup, so that a restore can repeat them.

The files' signatures are not checked, so only changes that take rights away are repeated.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, get_args

from raftalloc.core.codec import entries
from raftalloc.core.encoding.results import EVENTS
from raftalloc.core.model.cluster import access
from raftalloc.core.model.cluster.access import AccessEvent
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.audit.archive import Archive
    from raftalloc.core.model.commands import Command
    from raftalloc.core.state.root import State

Revocation = (
    access.TokenRevoked | access.CertificateRevoked | access.RoleUnbound | access.DefaultRoleSet
)
_TYPE_IDS: Final = frozenset(EVENTS.type_ids[each] for each in get_args(AccessEvent))


@dataclass(slots=True)
class LostAccess:
    """The changes to access after a backup, from an archive or from `revocation_files`.

    Attributes:
        by_index: The changes, by log index.
        until_ms: The time of the last archived entry, or 0 if none follows the backup.
        problems: A warning for each file that could not be read.
    """

    by_index: dict[int, list[AccessEvent]] = field(default_factory=dict)
    until_ms: int = 0
    problems: list[str] = field(default_factory=list)

    @property
    def events(self) -> list[AccessEvent]:
        """The changes, oldest first."""
        return [event for index in sorted(self.by_index) for event in self.by_index[index]]

    def add_archived(self, archived: LostAccess) -> None:
        """Add what an archive holds. It has every change of an entry, so its version is kept."""
        self.by_index |= archived.by_index
        self.until_ms = archived.until_ms
        self.problems += archived.problems


def read_lost_access(archive: Archive, cluster_id: str, after_index: int) -> LostAccess:
    """Read the files of every replica. An unusable archive must not prevent a restore."""
    lost = LostAccess()
    try:
        files = [each for each in archive.all_files(cluster_id) if each[1].last > after_index]
    except OSError as error:
        return LostAccess(problems=[f"cannot search the archive for revocations: {error}"])
    for directory, segment in files:
        try:
            blocks = directory.read(segment)
        except (OSError, RaftallocError) as error:
            lost.problems.append(f"cannot search an archive file for revocations: {error}")
            continue
        lost.until_ms = max(lost.until_ms, segment.last_ms)
        for index, data in blocks:
            if index > after_index and (events := _access_events(data)):
                lost.by_index[index] = events
    return lost


def _access_events(data: bytes) -> list[AccessEvent]:
    encoded = entries.decode_block(data).events
    if _TYPE_IDS.isdisjoint(entries.unpack_events(encoded)[2]):
        return []
    records = entries.decode_events(encoded)
    return [each.event for each in records if isinstance(each.event, AccessEvent)]


def plan_repeats(
    events: Sequence[AccessEvent], state: State
) -> Iterator[tuple[str, Command | None]]:
    """Describe each change that the state lacks, with the command that repeats it, if that is safe."""
    tables = state.access
    bound = {_binding(each): each for each in tables.all_bindings()}
    for event in {subject_of(each): each for each in events}.values():
        match event:
            case access.TokenRevoked():
                token = tables.find_token(event.token_id)
                if token and token.principal == event.principal:
                    text = f"revoke token {event.token_id} of {event.principal}"
                    yield text, access.RevokeToken(event.token_id)
            case access.CertificateRevoked() if event.serial not in tables.revoked:
                text = f"revoke certificate {event.serial}"
                yield text, access.RevokeCertificate(event.serial, event.reason)
            case access.RoleUnbound() if _binding(event) in bound:
                # Any other binding or token that went with it has an event of its own.
                is_alone = state.rules.tokens_end_with_bindings
                unbind = access.Unbind(*_binding(event), exact=is_alone, keep_tokens=is_alone)
                yield f"unbind {_describe_binding(event)}", unbind
            case access.RoleUnbound() if event.principal not in tables.bindings:
                # Without any record of a binding, the principal has the default role again.
                yield f"bind and unbind {_describe_binding(event)}", None
            case access.RoleBound() if bound.get(_binding(event)) != event:
                yield f"bind {_describe_binding(event)}", None
            case access.DefaultRoleSet() if event.role != tables.default_role:
                command = (
                    access.SetDefaultRole(event.role) if event.role == access.NO_ROLE else None
                )
                yield f"set the default role to {event.role}", command
            case access.RoleDefined() if tables.roles.get(event.name) != event:
                yield f"define role {event.name} as {', '.join(event.permissions)}", None
            case access.RoleDeleted() if event.name in tables.roles:
                yield f"delete role {event.name}", None
            case access.PrincipalLimitsSet() if tables.limits.get(event.principal) != event:
                yield f"set the limits of {event.principal}", None
            case _:
                pass


def subject_of(event: AccessEvent) -> object:
    """Return a key that is equal for changes of which only the last one counts."""
    match event:
        case access.RoleBound() | access.RoleUnbound():
            return _binding(event)
        case access.RoleDefined() | access.RoleDeleted():
            return event.name
        case access.DefaultRoleSet():
            return type(event)
        case _:
            return event


def _binding(event: access.RoleBound | access.RoleUnbound) -> tuple[str, str, str, str]:
    return event.principal, event.role, event.quota, event.pool


def _describe_binding(event: access.RoleBound | access.RoleUnbound) -> str:
    scope = event.quota or event.pool
    return f"{event.principal} as {event.role}" + (f" of {scope}" if scope else "")
