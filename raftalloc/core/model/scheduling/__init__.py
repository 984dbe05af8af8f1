"""The terms of requests and reservations, and the reasons why they wait."""
