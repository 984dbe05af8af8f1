"""Mutual TLS and encryption at rest.

Start with `names`, which defines certificate identities. `authority` manages a CA directory using
`certificates`. At run time, `files` locates the PEM files, `inspection` validates them, `contexts`
reloads them on change, and `channel` runs TLS for one connection.

`keyring` seals stored data with the keys that `key_sources` loads.
"""
