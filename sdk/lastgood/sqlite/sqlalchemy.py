"""SQLAlchemy dialect for databases in spaces: `create_engine("lastgood://127.0.0.1:7801/shop.db")`.

Several nodes are written as `lastgood://n1,n2,n3:7801/shop.db`, or `?host=n2:7802&host=n3:7803` if their ports differ.
The query may have the options in `OPTIONS`, and `cacert=` and `token_file=` as on the command line.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from sqlalchemy import Engine, event, exc
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite
from sqlalchemy.engine.url import URL, make_url
from sqlalchemy.pool import QueuePool
from sqlalchemy.util import asbool, to_list

from lastgood.connection.endpoints import DEFAULT_PORT
from lastgood.process.forks import FORKED
from lastgood.sqlite import dbapi

OPTIONS: Final[dict[str, Callable[[str], Any]]] = {
    **dict.fromkeys(("at", "isolation_level"), str),
    **dict.fromkeys(("timeout", "max_age_s", "timeout_s", "unreachable_s"), float),
    **dict.fromkeys(("cache_bytes", "cached_statements", "detect_types"), int),
    **dict.fromkeys(("create", "check_same_thread", "follow", "tls"), asbool),
}


def _discard_if_inherited(connection: Any, record: Any, proxy: Any) -> None:
    """Makes the pool replace a connection that a forked worker has inherited from its parent process."""
    if record.info.setdefault("pid", os.getpid()) != os.getpid():
        record.dbapi_connection = proxy.dbapi_connection = None
        raise exc.DisconnectionError(FORKED)


class Dialect(SQLiteDialect_pysqlite):
    """SQLAlchemy's SQLite dialect for a space. It keeps the name `sqlite`, which Alembic, pandas and programs check."""

    driver = "lastgood"
    supports_statement_cache = True

    @classmethod
    def import_dbapi(cls) -> Any:
        return dbapi

    @classmethod
    def get_pool_class(cls, url: URL) -> Any:
        return QueuePool

    @classmethod
    def engine_created(cls, engine: Engine) -> None:
        event.listen(engine, "checkout", _discard_if_inherited)

    def create_connect_args(self, url: URL) -> Any:
        if url.password is not None:  # SQLAlchemy mistakes the "@" in `?at=@good` for the end of "user:password"
            url = make_url(f"{url.drivername}://{url.username}:{url.password}%40{url.host}")
        query: dict[str, Any] = dict(url.query)
        host = f"[{url.host}]" if ":" in (url.host or "") else url.host or ""
        hosts = [f"{name}:{url.port or DEFAULT_PORT}" for name in host.split(",") if name]
        hosts += to_list(query.pop("host", []))
        options: dict[str, Any] = {}
        if "token_file" in query:
            options["token"] = Path(query.pop("token_file"))
        if "cacert" in query:
            options["cafile"] = query.pop("cacert")
        for name, value in query.items():
            try:
                options[name] = OPTIONS[name](value)
            except KeyError:
                raise exc.ArgumentError(
                    f"unknown option {name!r}; valid options are {', '.join(sorted(OPTIONS))}"
                ) from None
            except ValueError as error:
                raise exc.ArgumentError(f"{name}={value}: {error}") from None
        if not hosts or not url.database:
            raise exc.ArgumentError("expected a URL of the form lastgood://HOST:PORT/SPACE")
        scheme = "https" if options.pop("tls", "cafile" in options) else "http"
        return ([f"{scheme}://{address}" for address in hosts], url.database), options

    def do_ping(self, dbapi_connection: Any) -> bool:
        """Checks the connection with a request to the cluster, which `select 1` would not send."""
        dbapi_connection.execute("pragma schema_version").fetchone()
        return True

    def do_savepoint(self, connection: Any, name: str) -> None:
        """Begins a transaction first if there is none: otherwise releasing the savepoint would commit."""
        raw = connection.connection.dbapi_connection
        if raw.isolation_level is not None and not raw.in_transaction:
            connection.exec_driver_sql("BEGIN")
        super().do_savepoint(connection, name)  # type: ignore[no-untyped-call]
