"""Parts shared by the PostgreSQL and Redis exporters."""
