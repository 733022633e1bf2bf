"""Runs the import recipes of the manual against real Redis and PostgreSQL servers."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from lastgood import space_key
from lastgood_server.tools.local import LocalCluster, free_ports
from lastgood_server.tools.local_config import HOST
from tests.system.users import User, listens
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
MANUAL = Path(__file__).parents[2] / "docs/documents.md"
TEXT = '{"steam": 76561198000000001, "price": 99999999999999.99,\n "items": [], "note": "Zoë \\"\\\\ \\n"}'
STATE = json.loads(TEXT, parse_float=Decimal)


@contextmanager
def server(*command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield
        finally:
            process.terminate()


def run_recipes(program, tmp_path, **variables):
    """Returns the imported states by key."""
    recipes = re.findall(rf"```bash\n({program} .*?)```", MANUAL.read_text(encoding="utf-8"), re.DOTALL)
    with LocalCluster.create(tmp_path / "cluster", nodes=1).up() as cluster:
        user = User(cluster, tmp_path, PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}", **variables)
        for recipe in recipes:
            subprocess.run(["bash", "-o", "pipefail", "-c", recipe], env=os.environ | user.environ, check=True)
        rows = [json.loads(line, parse_float=Decimal) for line in user.run("state", "list", "--json").splitlines()]
    return {space_key(row["space"]): row["state"] for row in rows}


def test_redis_recipe_imports_strings_and_hashes(tmp_path):
    if shutil.which("redis-server") is None:
        pytest.skip("Redis is not installed (Debian: apt-get install redis-server)")
    (port,) = free_ports(1)
    url, keys = f"redis://{HOST}:{port}", [f'session:o\'zoë "{number}"@x/\\' for number in range(1_200)]
    with server("redis-server", "--bind", HOST, "--port", str(port), "--save", "", cwd=tmp_path):
        until(lambda: listens(port), "Redis did not start")
        subprocess.run(["redis-cli", "-u", url, "mset", *(word for key in keys for word in (key, TEXT))], check=True)
        subprocess.run(["redis-cli", "-u", url, "hset", "cart:1", "tea", "2", "note", TEXT], check=True)
        states = run_recipes("redis-cli", tmp_path, REDIS_URL=url)
    assert states == dict.fromkeys(keys, STATE) | {"cart:1": {"tea": "2", "note": TEXT}}


def test_postgresql_recipe_imports_all_rows(tmp_path):
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip("PostgreSQL is not installed (Debian: apt-get install postgresql)")
    (port,) = free_ports(1)
    url = f"postgresql://test@{HOST}:{port}/postgres"
    with TemporaryDirectory() as directory:
        options = {"cwd": directory}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            shutil.chown(directory, "nobody")
            options["user"] = "nobody"
        subprocess.run(
            [initdb, "-NU", "test", "-A", "trust", "-E", "UTF8", "--no-locale", "data"], check=True, **options
        )
        with server(initdb.with_name("postgres"), "-D", "data", "-h", HOST, "-p", str(port), "-k", "", **options):
            until(lambda: subprocess.call(["pg_isready", "-qd", url]) == 0, "PostgreSQL did not start")
            create = f"create table players as select id, $${TEXT}$$::json profile from generate_series(1, 1200) id"
            subprocess.run(["psql", url, "-Xc", create], check=True)
            states = run_recipes("psql", tmp_path, DATABASE_URL=url)
    assert states == {f"player:{number}": {"id": number, "profile": STATE} for number in range(1, 1_201)}
