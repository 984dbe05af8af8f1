"""Translate API messages to core commands, and core records to API messages.

Start with `requests`, `responses` and the table in `write_rpcs`. The batch modules perform the same
conversions on whole columns, each an array with one integer per row of a batch. Read `batch_request`
and `batch_response` before `allocate_batch`, which builds on them. The message types in
`api/unparsed.py` leave nested and repeated fields as bytes, so that they need no per-row objects.

A `parse_*` function validates a request without reading the state, and raises InvalidRequest with
the path of the field. Unknown fields are rejected earlier, by `server/unknown_fields.py`. A
`*_to_proto` or `*_response` function builds a message. Calls to `work.spend` and `work.counted`
mark where a long conversion may pause, so that it cannot block the event loop.
"""
