"""Build the parts of a replica that keep the audit trail."""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from raftalloc.audit.archive import Archive, owner_name
from raftalloc.audit.checkpoints import Issuer
from raftalloc.audit.revocation_files import RevocationFiles
from raftalloc.core.model.events import Refused
from raftalloc.runtime.system import SystemClock
from raftalloc.server.transport.call_audit import CallAuditor
from raftalloc.server.wiring.revocation_recorder import RevocationRecorder
from raftalloc.service.fsm.archiver import Archiver
from raftalloc.service.leader.call_log import CallLog
from raftalloc.service.reads.audit import AuditTrail
from raftalloc.service.reads.audit_blocks import BlockSource

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.audit.checkpoints import SigningKey
    from raftalloc.runtime.ports import EventReader
    from raftalloc.security.keyring import Keyring
    from raftalloc.server.wiring.context import BuildContext
    from raftalloc.server.wiring.instrumented import InstrumentedReplica
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.fsm.retention import Retention
    from raftalloc.service.leader.proposer import Proposer


@dataclass(frozen=True, slots=True)
class Audit:
    """The reader and the writers of the audit trail. `archiver` is None without an archive."""

    trail: AuditTrail
    auditor: CallAuditor
    archiver: Archiver | None

    def archive_key_ids(self) -> Collection[str]:
        """See `archive_key_ids` in admin.proto."""
        return self.archiver.key_ids if self.archiver else ()


def open_audit(
    context: BuildContext,
    engine: Engine,
    store: EventReader,
    retention: Retention,
    keyring: Keyring,
    consensus: InstrumentedReplica,
    proposer: Proposer,
    cluster_clock: ClusterClock,
) -> Audit:
    """Start the audit components. Call this before Raft starts."""
    config = context.config
    clock = context.ports.clock
    metrics = context.metrics
    retention.on_hold = metrics.record_retention_hold
    issuer = _build_issuer(context)
    archive = None
    archiver = None
    if config.storage.archive_dir:
        archive = Archive(config.storage.archive_dir, keyring)
        archiver = Archiver(
            archive=archive,
            issuer=issuer,
            engine=engine,
            store=store,
            retention=retention,
            clock=clock,
            on_pass=metrics.record_archive_pass,
            members=lambda: [member.replica_id for member in consensus.committed_members],
        )
        context.exit_stack.push_async_callback(archiver.close)
        archiver.start()
    if config.replicas:  # An embedded replica accepts no credentials.
        data_dir = config.storage.data_dir
        files = RevocationFiles(data_dir, config.cluster_id, context.replica_id, keyring)
        context.exit_stack.push_async_callback(RevocationRecorder(files, engine, clock).close)
    log = CallLog(
        engine=engine,
        proposer=proposer,
        peers=consensus,
        clock=clock,
        rng=context.ports.rng,
        batch_commands=config.limits.batch_commands,
    )
    context.exit_stack.push_async_callback(log.close)
    auditor = CallAuditor(
        replica_id=context.replica_id,
        log=log,
        consensus=consensus,
        clock=cluster_clock,
        metrics=metrics,
    )
    engine.observe("audit", auditor.count_ownership_denials, Refused)
    consensus.hooks = replace(consensus.hooks, on_membership_change=auditor.record_promotions)
    source = BlockSource(engine.history, archive, owner_name(config.cluster_id, context.replica_id))
    trail = AuditTrail(engine=engine, source=source, issuer=issuer, clock=clock)
    return Audit(trail, auditor, archiver)


def _build_issuer(context: BuildContext) -> Issuer:
    def load_key() -> SigningKey | None:
        if context.credentials is None:
            return None
        from raftalloc.security import signatures  # `cryptography` is slow to import.

        return signatures.load_key(context.credentials.pem)

    # Certificates are valid by the system clock, whatever the cluster's time is.
    return Issuer(context.config.cluster_id, context.replica_id, load_key, SystemClock().wall_ms)
