"""Mutual TLS and encryption at rest.

Start with `names`, which defines certificate identities. `authority` manages a CA directory using
`certificates`. At run time, `files` locates the PEM files, `contexts` reloads them on change,
`inspection` holds a replica's files to the `requirements`, and `channel` runs TLS for one connection.
"""
