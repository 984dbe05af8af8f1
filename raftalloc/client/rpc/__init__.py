"""Reliable RPCs to a replicated cluster.

Start with `retry`. It picks a replica with `routing`, and sends each attempt through `transport`.

Retries
-------

`Caller`, in `retry`, sends each unary call. It shares the work with the modules beside it:

    `retry`: Chooses a replica for each attempt, and backs off.
    `call_state`: Holds a call's progress, and builds its final error. Its `Effect` says whether an attempt may
        have been applied.
    `session_writes`: Numbers each write in a session, so that it is applied at most once.
    `shedding`: Waits for an overloaded leader's retry delay, and starts no attempt that would probably time
        out.
    `long_polls`: Repeats long polls, and keeps them on the leader's connection.

Replicas are upgraded before clients, so the client has no fallbacks for older replicas. `status` turns an
unknown field or method into one error, which says to upgrade the replicas first.

Connections
-----------

A client connects to its first endpoint and to the leader. A TLS handshake costs a replica more than several
calls, so a client opens a new connection only on evidence of a failure.

These modules handle slow and failed connections:

    `first_contact`: Pauses a new client for up to a minute if its first handshake is slow, as when thousands of
        agents start together. CRITICAL requests never pause.
    `liveness`: Asks the other replicas who leads when one replica is silent.
    `redial`: Replaces a dead connection after a call times out.
    `pings`: Checks a silent connection that has only long polls.
    `closed_port`: Probes a refused port with plain TCP before dialling again.
    `surge`: Waits for the first answer of a replica that restarts while all others are down.
    `local_health`: Postpones probes and reconnections while the client itself is overloaded.
"""
