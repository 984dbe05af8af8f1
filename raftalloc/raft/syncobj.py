"""Assembles the pysyncobj-based protocol, the WAL and a transport into a running node."""

from typing import TYPE_CHECKING

from raftalloc.errors import ConfigError
from raftalloc.raft.membership import Peer
from raftalloc.raft.node.member import RaftNode
from raftalloc.raft.protocol.core import RaftCore
from raftalloc.raft.transport.frames import FRAME_BODY_BYTES
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.raft.transport.tcp import TcpTransport
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity

if TYPE_CHECKING:
    from raftalloc.raft.transport.base import Transport


class Replica(RaftNode):
    """The concrete `RaftNode`."""

    def open_core(self) -> RaftCore:
        """Recover the WAL and bind the Raft port."""
        nodes = {peer: Peer(peer, address) for peer, address in self.peers.items()}
        self_node = nodes.pop(self.replica_id)
        journal = Journal(
            self.log_disk,
            self.directory,
            Identity(self.cluster_id, self.replica_id),
            token=self.rng.token,
            segment_bytes=self.timing.segment_bytes,
            keyring=self.keyring,
        )
        transport = self._create_transport(nodes)
        transport.make_non_member = Peer
        transport.on_announcement = self.incidents.on_announcement
        transport.on_connection_lost = self.incidents.on_connection_lost
        transport.on_timeout = self.incidents.on_timeout
        try:
            core = RaftCore(self_node, nodes.values(), journal, transport, self)
            transport.on_messages_delivered = core.on_messages_delivered
            transport.open(core.annotate_outgoing, self.driver.schedule_tick, self.fail)
        except OSError as error:
            journal.close(discard_pending=True)
            host, port = self.listen
            raise ConfigError(
                f"replica {self.replica_id}: cannot listen on {host}:{port}: {error}"
            ) from error
        except BaseException:
            journal.close(discard_pending=True)
            raise
        return core

    def _create_transport(self, nodes: dict[str, Peer]) -> Transport:
        if isinstance(self.net, LocalNetwork):
            return self.net.transport(self.replica_id, nodes)
        return TcpTransport(
            cluster_id=self.cluster_id,
            replica_id=self.replica_id,
            address=self.listen,
            nodes=nodes,
            net=self.net,
            clock=self.clock,
            rng=self.rng,
            security=self.security,
            body_bytes_max=max(FRAME_BODY_BYTES, self.timing.entry_bytes_max + 1),
            count=self.count,
            term=lambda: self.term,
        )
