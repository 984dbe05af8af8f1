"""Hold a grant for each query of SQLAlchemy. `NullPool` closes the connection with its block."""

from sqlalchemy import NullPool, create_engine, text

from raftalloc import SyncResourceManager

manager = SyncResourceManager()
engine = create_engine("postgresql+psycopg://", poolclass=NullPool)


def query(sql):
    with manager.acquire(db_connections=1, wait=True), engine.begin() as connection:
        return connection.execute(text(sql)).all()
