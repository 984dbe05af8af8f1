"""Combine concurrent calls into fewer RPCs, transparently to callers.

Start with `writes`; `columns` holds its encoding. `reads` batches Get calls.

Allocations, releases and renewals wait while two calls are in flight. Those that have waited are sent together.
Each batch has a task, which starts at once (`start_now`), so the only pause is the one loop iteration in which
calls can join. Four or more form one `Apply`. Fewer are sent as plain calls, because a slow leader would
otherwise get more work:

- An `Apply` of two rows costs the leader more than two plain calls.
- The leader adds only a plain call's grant to the client's open `Notices.Follow`, and removes only a plain
  call's release. After an `Apply`, the client must repeat that call.
"""
