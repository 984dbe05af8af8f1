"""Mutual TLS: identities, certificate management and encrypted channels.

Start with `names`, which defines certificate identities. `authority` manages a CA directory using
`certificates`. At run time, `files` locates the PEM files, `inspection` validates them, `contexts`
reloads them on change, and `channel` runs TLS for one connection.
"""
