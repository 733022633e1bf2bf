"""SQLite databases stored in spaces, with rollback of bad migrations and SQL queries on any retained moment.

    db = lastgood.sqlite.connect("http://127.0.0.1:7801", "shop.db")
    with db.space.guard("migration-42", deadline_s=60):
        db.execute("alter table items add column stock")

Connections are apsw connections. Install apsw with `pip install 'lastgood[sqlite]'`.
"""

try:
    import apsw  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("lastgood.sqlite needs apsw: pip install 'lastgood[sqlite]'", name="apsw") from error

from lastgood.sqlite.connection import Connection, connect

__all__ = ["Connection", "connect"]
