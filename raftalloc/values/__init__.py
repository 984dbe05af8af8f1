"""One parser for each type of value, shared by the CLI, the Python API and files.

Every parser raises `InvalidRequest` with the field name and the expected syntax. The package needs
only the standard library, so it is cheap to import.
"""
