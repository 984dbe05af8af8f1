"""Apply runs of simple commands in bulk, using columns and a compiled kernel.

The fast path must produce the same state, events and outcomes as the slow path (decide and evolve),
byte for byte. When in doubt it stops and leaves the command to the slow path. Start with `runner`,
then `eligibility` and `kernel`.

Creating Python objects for a command and its events costs more than deciding it, so runs of allocations,
releases and renewals are processed as arrays, by a kernel that numba compiles. The slow path is the reference.
Because the bytes are equal, replicas with and without numba can share a cluster.

From request to events
----------------------

The Python client merges the calls of one event-loop iteration into an `Allocator.Apply`, whose columns the
server reads straight into arrays. A run needs eight eligible commands to repay its setup, and more beside a
deep or draining queue. The leader groups the separate calls of an entry into such runs
(`service/leader/entry_order.py`).

The kernel stops before any command that it cannot complete or that might affect a pending request, and the slow
path decides that one. Its guards (`core/fastpath/runner.py`) are conservative: a false positive costs only
time, and scheduling rules stay in one place.

Eligibility
-----------

The kernel handles plain requests that can start at once under `best_fit`. A request takes the slow path if it:

- must queue, or exceeds a soft or burstable limit;
- uses a policy other than `best_fit`, including one set for its pool or as the cluster default;
- has a placement spec with more than a pool and tolerations;
- gets its quota's default duration, or exceeds the maximum;
- names lost grants, as a request for GPUs does after its process has lost some;
- uses `requeue`, a reservation, a delegated budget or a free-form idempotency key;
- needs a provider that has a reservation, or could use either a dedicated or a shared one;
- asks for GPUs once a quota has named a model, or counts against a limit on a kind that has subtypes (their
  releases and expiries take the slow path too);
- fits, in the kinds reserved, in what remains of a reservation that is shared with its quota;
- may start or finish a workflow that a conditional reservation waits for;
- can run only until a reservation, while there are planned starts, holds, budgets or elastic pools;
- outlasts the period or rolling step of a cost budget to which an upcoming reservation is committed;
- would use a node or provider that is held for a migration or reservation;
- falls under a soft quota with a budget, per-agent limits, borrowing rules or an adjustment.

The slow path also decides releases that involve a victim, a delegated budget or a quota over its limits, and
expiries that withhold a GPU. On a full fleet where every release starts a request, nothing is batched. Renewals
without a duration extension are always eligible.

Startup
-------

A replica loads a cached kernel at startup. Loading can stall a busy leader for a second, so an embedded
replica, or one that restarts with live allocations and few recent batches, first waits for 1,000 batched
commands. If no kernel is cached, a low-priority process compiles one while the slow path serves.

The cache is in the first writable of `NUMBA_CACHE_DIR`, the package, `~/.cache/numba` and the temporary
directory. `python -m raftalloc.server.worker.compiler` fills it ahead of time.
`raftalloc_fast_path_commands_total` shows whether the kernel is in use.

Adding a rule
-------------

Eligibility is an allowlist, so a request with a new field takes the slow path. A rule that depends on *state*
must exclude the requests it affects until an equivalence test covers it. `tests/core/fastpath/test_batches.py`
fails when a new part of the state has not been classified.

A placement requirement that does not depend on usage needs no change to the kernel; see
`core/placement/best_fit.py`.
"""
