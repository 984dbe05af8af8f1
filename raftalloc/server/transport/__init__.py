"""The gRPC and HTTP servers, and the path from an incoming call to its servicer.

Start with `dispatch`, which applies the `interceptors` and either handles a call locally or uses
`forward` to send it to the leader.

Ordering and shedding
---------------------

These mechanisms order or shed a write, from the client to the log. Change one of them instead of adding
another.

    Client lanes: `client/batching/writes.py` protects urgent calls of one client. Order: rank. Sheds: after a
        refusal, requests with too little time left.
    Turnstile: `server/transport/turnstile.py` protects Raft, from long event loop iterations. Order: arrival.
        Sheds: nothing.
    Load limits: `service/leader/shedding.py` protects memory. Sheds: by rank, and heavy principals first.
    Admission: `server/transport/admission.py` protects the latency of admitted calls. Order: rank, then
        principals in turn. Sheds: after 80% of the timeout.
    Intake loop: `server/transport/intake.py` protects renewals and CRITICAL calls. Order: urgent calls, writes,
        long polls. Sheds: excess long polls.
    Refusal of new work: `server/auth/call_limits.py` protects other principals, and
        `service/leader/space_guard.py` disk space. Sheds: new work, by row in a mixed batch.
    Bulk turns: `service/leader/bulk_turns.py` protects small calls, from large batches. Order: arrival, pausing
        for CRITICAL calls. Sheds: nothing.
    Backlog: `service/leader/backlog.py` protects the size of an entry. Order: rank, with every fourth entry by
        arrival. Sheds: at its load limit, and new work after 90% of the timeout.
    Entry order: `service/leader/entry_order.py` protects long runs on the fast path. Order: command type.
        Sheds: nothing.

Load limits and admission run before authorization, so they use `Call.sender`, the unauthenticated principal of
the token or connection.

Admission limits the writes in progress to what the state machine decides in 50 ms, between 32 and 256 calls. A
larger window would make every admitted call wait longer. The intake loop also looks for retries among shed
calls, which outnumber the served ones under overload.
"""
