"""Django backend for databases in spaces, based on Django's own for SQLite.

    DATABASES = {"default": {"ENGINE": "lastgood.sqlite.django", "HOST": "http://127.0.0.1:7801", "NAME": "shop.db"}}

`HOST` may list several nodes, separated by commas. `OPTIONS` accepts the options of Django's SQLite backend and those
of `lastgood.sqlite.dbapi`.
"""

import os
from contextlib import closing
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.backends.base.creation import BaseDatabaseCreation
from django.db.backends.sqlite3 import base
from django.db.backends.sqlite3._functions import register
from django.db.backends.sqlite3.client import DatabaseClient
from django.db.backends.sqlite3.creation import DatabaseCreation
from django.db.backends.sqlite3.features import DatabaseFeatures
from django.db.models.signals import post_migrate, pre_migrate

from lastgood.sqlite import dbapi


class Cursor(base.SQLiteCursorWrapper, dbapi.Cursor):
    """Cursor that accepts Django's placeholders."""


class Client(DatabaseClient):
    """Runs `lastgood sql` for `manage.py dbshell`."""

    @classmethod
    def settings_to_cmd_args_env(cls, settings_dict: Any, parameters: Any) -> Any:
        return ["lastgood", "sql", settings_dict["NAME"], *parameters], {"LASTGOOD_ENDPOINTS": settings_dict["HOST"]}


class Creation(DatabaseCreation):
    """Creates and deletes the databases of tests, as separate spaces."""

    _get_test_db_name = BaseDatabaseCreation._get_test_db_name
    test_db_signature = BaseDatabaseCreation.test_db_signature
    setup_worker_connection = BaseDatabaseCreation.setup_worker_connection

    @staticmethod
    def is_in_memory_db(database_name: Any) -> bool:
        return False

    def _open(self, name: str) -> Any:
        return closing(dbapi.connect(**{**self.connection.get_connection_params(), "space": name}))

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> Any:
        name = self._get_test_db_name()
        if not keepdb:
            self._destroy_test_db(name, verbosity)
        return name

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        name = self.get_test_db_clone_settings(suffix)["NAME"]
        if not keepdb:
            self._destroy_test_db(name, verbosity)
        with self._open(self.connection.settings_dict["NAME"]) as source, self._open(name) as target:
            source.backup(target)

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        with self._open(test_database_name) as database:
            database.space.delete()


class Features(DatabaseFeatures):
    test_db_allows_multiple_connections = True


class DatabaseWrapper(base.DatabaseWrapper):
    """Connects Django to the database in a space."""

    connection: Any
    Database = dbapi
    client_class = Client
    creation_class = Creation
    features_class = Features
    _continues_after_rollback = True

    def follow(self, follow: bool) -> None:
        """Sets whether transactions may continue after a rollback of the space. Opens no connection."""
        self._continues_after_rollback = follow
        if self.connection is not None:
            self.connection.raw._vfs.context.continues_after_rollback = follow

    def get_connection_params(self) -> Any:
        options = super().get_connection_params()
        host = self.settings_dict["HOST"]
        port = self.settings_dict["PORT"]
        if not host:
            raise ImproperlyConfigured(
                'HOST must be a node URL such as "http://127.0.0.1:7801", or a comma-separated list of URLs'
            )
        name = str(options.pop("database"))
        return {**options, "store": f"{host}:{port}" if port else host, "space": name}

    def ensure_connection(self) -> None:
        """Opens a connection if necessary. A forked worker discards the one that it inherited from its parent."""
        if self.connection is not None and self._connection_pid != os.getpid():
            self.connection = None
        super().ensure_connection()

    def get_new_connection(self, conn_params: Any) -> Any:
        self._connection_pid = os.getpid()
        connection = dbapi.connect(**conn_params)
        connection.raw._vfs.context.continues_after_rollback = self._continues_after_rollback
        register(connection)
        for command in ("PRAGMA foreign_keys = ON", *self.init_commands):
            connection.executescript(command)
        return connection

    def is_usable(self) -> bool:
        """Returns whether the cluster responds. With CONN_HEALTH_CHECKS, Django calls this before each request."""
        try:
            self.connection.execute("PRAGMA schema_version")
        except dbapi.Error:
            return False
        return True

    def create_cursor(self, name: str | None = None) -> Any:
        return self.connection.cursor(factory=Cursor)


def _set_follow(using: str, *, follow: bool) -> None:
    """Sets whether transactions may continue after a rollback of the space. This is disabled during migrations.

    Each migration is a separate transaction. After a rollback, the remaining ones would run on a state that lacks their
    predecessors.
    """
    database = connections[using]
    if isinstance(database, DatabaseWrapper):
        database.follow(follow)


def _on_pre_migrate(using: str, **_: Any) -> None:
    _set_follow(using, follow=False)


def _on_post_migrate(using: str, **_: Any) -> None:
    _set_follow(using, follow=True)


pre_migrate.connect(_on_pre_migrate)
post_migrate.connect(_on_post_migrate)
