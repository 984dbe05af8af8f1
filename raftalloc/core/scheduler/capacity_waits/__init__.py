"""Migrations and reservations that compete with pending requests for capacity."""
