"""Reservations, their templates and the indexes over reserved capacity."""
