"""Export to PostgreSQL. Needs the `postgres` extra."""
