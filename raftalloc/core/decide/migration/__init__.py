"""Migrations and drains."""
