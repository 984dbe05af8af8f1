"""Hold one grant of a connection pool's size for the pool's life.

Run the whole job inside `with open_engine(2) as engine:` for SQLAlchemy, or inside
`with open_pool(2) as pool:` for psycopg_pool.
"""

from contextlib import contextmanager

from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine

from raftalloc import SyncResourceManager

manager = SyncResourceManager()


@contextmanager
def open_engine(size):
    with manager.acquire(db_connections=size, wait=True):
        engine = create_engine("postgresql+psycopg://", pool_size=size, max_overflow=0)
        try:
            yield engine
        finally:
            engine.dispose()


@contextmanager
def open_pool(size):
    with (
        manager.acquire(db_connections=size, wait=True),
        ConnectionPool(min_size=size, max_size=size) as pool,
    ):
        yield pool
