"""SQLAlchemy, Alembic, Django, pandas and Peewee work with a database in a space."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import lastgood.sqlite
from lastgood.sqlite import dbapi
from tests.unit.sdk.conftest import PATIENT
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.process.children import fork, succeeds

sqlalchemy = pytest.importorskip("sqlalchemy")


@pytest.fixture
def store(url: str) -> Iterator[lastgood.sync.Store]:
    with lastgood.sync.connect(url, timing=PATIENT) as store:
        yield store


def test_a_migration_with_sqlalchemy_is_undone_with_its_schema(
    store: lastgood.sync.Store, cluster: FakeCluster
) -> None:
    shop = store.space("shop.db", create=True)
    engine = sqlalchemy.create_engine("sqlite:///shop.db", module=dbapi, creator=lambda: dbapi.connect(store, shop))
    metadata = sqlalchemy.MetaData()
    items = sqlalchemy.Table(
        "items",
        metadata,
        sqlalchemy.Column("id", sqlalchemy.Integer, primary_key=True),
        sqlalchemy.Column("price", sqlalchemy.Float),
    )
    metadata.create_all(engine)
    with engine.begin() as connection:
        done = connection.execute(items.insert(), [{"price": 1.5}, {"price": 2.5}])
        assert done.rowcount == 2
        assert connection.execute(items.insert().values(price=3)).inserted_primary_key == (3,)
    total = sqlalchemy.select(sqlalchemy.func.sum(items.c.price))
    with pytest.raises(sqlalchemy.exc.IntegrityError), engine.begin() as connection:
        connection.execute(items.delete())
        connection.execute(items.insert(), [{"id": 1}, {"id": 1}])
    before = shop.info().lvc
    with pytest.raises(ZeroDivisionError), shop.guard("migration-42", deadline_s=60):
        with engine.begin() as connection:
            connection.execute(sqlalchemy.text("alter table items add column stock"))
            connection.execute(items.update().values(price=-1))
        with engine.begin() as connection:
            connection.execute(sqlalchemy.text("drop table items"))
        assert shop.info().lvc == before + 3  # a change of the schema is a commit, as on a file
        raise ZeroDivisionError
    with engine.connect() as connection:
        assert connection.execute(total).scalar() == 7
    assert [column["name"] for column in sqlalchemy.inspect(engine).get_columns("items")] == ["id", "price"]
    engine.dispose()


@pytest.fixture
def address(url: str, store: lastgood.sync.Store) -> str:
    """As in a URL of SQLAlchemy, behind `lastgood://`."""
    store.space("shop.db", create=True)
    return f"{url.removeprefix('http://')}/shop.db"


@pytest.mark.parametrize("way", ["a URL", "a function"])
def test_forked_worker_can_use_an_inherited_engine(address: str, url: str, way: str) -> None:
    """Made before the fork, as by `gunicorn --preload`."""
    if way == "a URL":
        engine = sqlalchemy.create_engine(f"lastgood://{address}")
    else:
        made = {"module": dbapi, "poolclass": sqlalchemy.QueuePool, "creator": lambda: dbapi.connect(url, "shop.db")}
        engine = sqlalchemy.create_engine("sqlite://", **made)

    def serve() -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql("create table if not exists items(price)")
            connection.exec_driver_sql("insert into items values (3)")

    def work() -> None:
        if way == "a function":  # its pool does not know before
            with pytest.raises(sqlalchemy.exc.ProgrammingError, match="before a fork"):
                serve()
        serve()

    serve()
    assert succeeds(fork(work))
    serve()
    with engine.connect() as connection:
        assert connection.exec_driver_sql("select count(*) from items").scalar() == 3
    engine.dispose()


DJANGO = """
import os, sys
from django.conf import settings
from django.db import connection
place = {"ENGINE": "lastgood.sqlite.django", "HOST": sys.argv[1], "NAME": "shop.db"}
settings.configure(DATABASES={"default": place})
connection.ensure_connection()
child = os.fork()
with connection.cursor() as cursor:
    cursor.execute("select * from sqlite_schema")
if child:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def test_forked_django_worker_reconnects(url: str) -> None:
    pytest.importorskip("django")
    subprocess.run([sys.executable, "-c", DJANGO, url], check=True, timeout=60)


PARALLEL_TESTS = """
from django.contrib.auth.models import Group
from django.db import connection
from django.test import TransactionTestCase
class First(TransactionTestCase):
    def test_worker_uses_a_clone(self):
        Group.objects.create(name="players")
        self.assertEqual(Group.objects.count(), 1)
        self.assertIn(connection.connection.space.name, ("test_shop_1.db", "test_shop_2.db"))
class Second(First):
    pass
"""


@pytest.mark.slow
def test_django_runs_tests_in_parallel(url: str, tmp_path: Path) -> None:
    pytest.importorskip("django")
    databases = {"default": {"ENGINE": "lastgood.sqlite.django", "HOST": url, "NAME": "shop.db"}}
    apps = ["django.contrib.auth", "django.contrib.contenttypes"]
    (tmp_path / "settings.py").write_text(f"DATABASES = {databases}\nINSTALLED_APPS = {apps}\n")
    (tmp_path / "test_shop.py").write_text(PARALLEL_TESTS)
    command = [sys.executable, "-m", "django", "test", "--settings=settings", "--parallel=2"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    assert "Ran 2 tests" in result.stderr


MIGRATIONS = {
    "0001_items": "[m.RunSQL('create table items(price)'), m.RunSQL('insert into items values (3)')]",
    "0002_undone": "[m.RunPython(back)]",
    "0003_prices": "[m.RunSQL('update items set price = -1')]",
}
MIGRATION = """
import os, lastgood
from django.db import migrations as m
def back(apps, editor):
    with lastgood.sync.connect(os.environ["HOST"]) as store:
        store.space("shop.db").rollback("good")
class Migration(m.Migration):
    atomic = False
    dependencies = {before}
    operations = {operations}
"""
MIGRATE = """
import django, os, lastgood
from django.conf import settings
from django.core.management import call_command
place = {"ENGINE": "lastgood.sqlite.django", "HOST": os.environ["HOST"], "NAME": "shop.db"}
settings.configure(DATABASES={"default": place}, INSTALLED_APPS=["shop"])
django.setup()
call_command("migrate", "shop", "0001")
with lastgood.sync.connect(os.environ["HOST"]) as store:
    store.space("shop.db").snapshot("good")
call_command("migrate")
"""


def test_django_migrations_stop_after_a_rollback(url: str, tmp_path: Path, store: lastgood.sync.Store) -> None:
    """Each is a transaction of its own: the third ran on the state before the second."""
    pytest.importorskip("django")
    folder, before = tmp_path / "shop" / "migrations", []
    folder.mkdir(parents=True)
    for package in (folder, folder.parent):
        (package / "__init__.py").touch()
    (folder.parent / "models.py").touch()
    for name, operations in MIGRATIONS.items():
        (folder / f"{name}.py").write_text(MIGRATION.format(before=before, operations=operations))
        before = [("shop", name)]
    given = {**os.environ, "HOST": url, "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    done = subprocess.run(
        [sys.executable, "-c", MIGRATE], env=given, capture_output=True, text=True, timeout=60, check=False
    )
    assert "OperationalError: the database was rolled back" in done.stderr
    with lastgood.sqlite.connect(store, "shop.db") as db:
        assert db.execute("select price from items").fetchall() == [(3,)]


def test_sqlalchemy_url_is_parsed_into_connect_arguments() -> None:
    def arguments(url: str) -> Any:
        engine = sqlalchemy.create_engine(url)
        return engine.dialect.create_connect_args(engine.url)

    assert arguments("lastgood://n1:7801/shop.db") == ((["http://n1:7801"], "shop.db"), {})
    assert arguments("sqlite+lastgood://n1,n2/a.db")[0][0] == ["http://n1:7801", "http://n2:7801"]
    assert arguments("lastgood:///a.db?host=n1:1&host=n2:2")[0][0] == ["http://n1:1", "http://n2:2"]
    assert arguments("lastgood://[::1]:7801/a.db?cacert=ca.pem") == (
        (["https://[::1]:7801"], "a.db"),
        {"cafile": "ca.pem"},
    )
    for at in ("@good", "%40good"):
        assert arguments(f"lastgood://n1:7801/a.db?timeout=3&at={at}")[1] == {"timeout": 3.0, "at": "@good"}
    for wrong, said in (("n1/a.db?colour=red", "colour"), ("n1/a.db?timeout=long", "timeout=long"), ("n1", "SPACE")):
        with pytest.raises(sqlalchemy.exc.ArgumentError, match=said):
            arguments(f"lastgood://{wrong}")


def test_an_object_that_was_read_before_a_rollback_is_not_saved_after_it(
    address: str, store: lastgood.sync.Store
) -> None:
    from sqlalchemy import orm

    class Account:
        gold: int

    columns = (
        sqlalchemy.Column("id", sqlalchemy.Integer, primary_key=True),
        sqlalchemy.Column("gold", sqlalchemy.Integer),
    )
    registry = orm.registry()
    registry.map_imperatively(Account, sqlalchemy.Table("accounts", registry.metadata, *columns))
    engine, shop = sqlalchemy.create_engine(f"lastgood://{address}", pool_size=1), store.space("shop.db")
    registry.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sqlalchemy.text("insert into accounts values (1, 10)"))
    shop.snapshot("good")
    with engine.begin() as connection:
        connection.execute(sqlalchemy.text("update accounts set gold = -1000"))

    def earn(meanwhile: Callable[[], object]) -> None:
        with orm.Session(engine) as session, session.begin():
            account = session.get(Account, 1)
            meanwhile()
            account.gold += 5

    with pytest.raises(sqlalchemy.exc.OperationalError, match="was rolled back"):
        earn(lambda: shop.rollback("good"))
    earn(lambda: None)
    with engine.connect() as connection:
        assert connection.execute(sqlalchemy.text("select gold from accounts")).scalar() == 15
    shop.rollback("good")  # between two uses of the pool's connection
    with pytest.raises(sqlalchemy.exc.OperationalError, match="was rolled back"), engine.begin() as connection:
        connection.execute(sqlalchemy.text("update accounts set gold = 16"))
    with engine.begin() as connection:
        connection.execute(sqlalchemy.text("update accounts set gold = gold + 1"))
        assert connection.execute(sqlalchemy.text("select gold from accounts")).scalar() == 11
    engine.dispose()


def test_a_savepoint_belongs_to_the_transaction(address: str) -> None:
    engine = sqlalchemy.create_engine(f"lastgood://{address}", pool_pre_ping=True)
    with engine.begin() as connection:
        connection.exec_driver_sql("create table items(price)")
    with engine.connect() as connection:
        with connection.begin_nested():
            connection.exec_driver_sql("insert into items values (3)")
        connection.rollback()
        assert connection.exec_driver_sql("select * from items").fetchall() == []
    engine.dispose()


def test_failed_alembic_migration_behaves_as_on_a_file(address: str, tmp_path: Path) -> None:
    """Half of a migration that fails is there, as on a file."""
    config = pytest.importorskip("alembic.config").Config()
    command = pytest.importorskip("alembic.command")
    config.set_main_option("script_location", str(tmp_path / "migrations"))
    config.set_main_option("path_separator", "os")
    config.set_main_option("sqlalchemy.url", f"lastgood://{address}")
    config.config_file_name = str(tmp_path / "alembic.ini")
    config.print_stdout = lambda *_: None
    command.init(config, str(tmp_path / "migrations"))
    config.config_file_name = None
    for number, steps in enumerate(("create table items(price)", "create table log(x); create table items(y)"), 1):
        lines = "".join(f"    op.execute({step!r})\n" for step in steps.split("; "))
        before = str(number - 1) if number > 1 else None
        head = f"from alembic import op\nrevision = '{number}'\ndown_revision = {before!r}\ndef upgrade():\n"
        (tmp_path / "migrations" / "versions" / f"{number}.py").write_text(head + lines)
    command.upgrade(config, "1")
    with pytest.raises(sqlalchemy.exc.OperationalError, match="already exists"):
        command.upgrade(config, "2")
    engine = sqlalchemy.create_engine(f"lastgood://{address}")
    assert sqlalchemy.inspect(engine).get_table_names() == ["alembic_version", "items", "log"]
    engine.dispose()


def test_pandas_writes_and_reads_tables(address: str, store: lastgood.sync.Store) -> None:
    pandas = pytest.importorskip("pandas")
    engine = sqlalchemy.create_engine(f"lastgood://{address}")
    db = dbapi.connect(store, "shop.db")
    for where in (engine, db):
        table = pandas.DataFrame({"price": [3, 4], "at": pandas.to_datetime(["2026-01-02", "2026-01-03"])})
        table.to_sql("items", where, index=False, if_exists="replace")
        found = pandas.read_sql("select * from items where price > 3", where, parse_dates=["at"])
        assert found.to_dict("records") == table[1:].to_dict("records")
    engine.dispose()
    db.close()


def test_peewee_models_and_transactions_work(address: str) -> None:
    peewee = pytest.importorskip("peewee")
    pytest.importorskip("lastgood.sqlite.peewee")
    db = pytest.importorskip("playhouse.db_url").connect(f"lastgood://{address}", pragmas={"foreign_keys": 1})

    class Item(peewee.Model):  # type: ignore[misc, name-defined]
        price = peewee.IntegerField(unique=True)

        class Meta:
            database = db

    db.create_tables([Item])
    with pytest.raises(peewee.IntegrityError), db.atomic():
        Item.create(price=3)
        Item.create(price=3)
    Item.create(price=4)
    assert [item.price for item in Item.select()] == [4]
    assert Item.update(price=5).execute() == 1
    db.close()
