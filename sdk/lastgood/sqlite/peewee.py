"""Peewee database in a space: `SpaceDatabase("shop.db", host="127.0.0.1")`.

`playhouse.db_url.connect` accepts URLs such as `lastgood://127.0.0.1:7801/shop.db`.
"""

from typing import Any

from peewee import SqliteDatabase
from playhouse.db_url import register_database

from lastgood.connection.endpoints import DEFAULT_PORT
from lastgood.sqlite import dbapi


class SpaceDatabase(SqliteDatabase):
    """Peewee's `SqliteDatabase` for a space.

    `host` is a node or a comma-separated list of nodes. For the other arguments, see `lastgood.sqlite.dbapi.connect`.
    """

    def _connect(self: Any) -> Any:
        options = dict(self.connect_params)
        port = options.pop("port", DEFAULT_PORT)
        hosts = [name if ":" in name else f"{name}:{port}" for name in options.pop("host", "127.0.0.1").split(",")]
        connection = dbapi.connect(hosts, self.database, timeout=self._timeout, isolation_level=None, **options)
        try:
            self._add_conn_hooks(connection)
        except Exception:
            connection.close()
            raise
        return connection


register_database(SpaceDatabase, "lastgood")
