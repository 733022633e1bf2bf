"""NGINX with the rules of a route sends each user to the version that the SDK chooses."""

import http.client
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lastgood.routes import Cohort, Match, Router, Rules, Weight
from lastgood.routes.nginx import render
from tests.contract.nginx import NGINX, TEMPORARY

USERS = ["", "a", "ab", "abc", "Zoë", "x" * 300, "a b", *(f"user-{number}" for number in range(300))]
TARGETS = {f"v{number}": f"http://127.0.0.1:{number}/" for number in range(1, 6)}
WEIGHTS = (Weight("a", 10, "v2"), Weight("none", 0, "v5"), Weight("b", 33.33, "v3"))
AWKWARD = ("beta", 'a "b" \\c', "$host;{", "(x|y)*")
COHORTS = (Cohort("beta", Match("group", AWKWARD), "v4"), Cohort("eu", Match("country", ("eu", "beta")), "v5"))

LISTED = (Cohort("first", Match("user", ("ab", "user-17", "user-1user-20")), "v4"),)


@contextmanager
def nginx(folder: Path, rules: str) -> Iterator[http.client.HTTPConnection]:
    """A connection to an NGINX of its own, which answers with the version and its URL."""
    place = folder / "nginx.sock"
    folder.joinpath("nginx.conf").write_text(
        f"""daemon off; master_process off; pid {folder}/pid; error_log stderr;
        events {{}}
        http {{
            access_log off; keepalive_requests 10000;
            {"".join(f"{kind}_temp_path {folder}/{kind};" for kind in TEMPORARY)}
            {rules}
            server {{ listen unix:{place}; location / {{ return 200 "$shop_version $shop_url"; }} }}
        }}""",
        encoding="utf-8",
    )
    command = [NGINX, "-p", str(folder), "-c", str(folder / "nginx.conf"), "-e", "stderr"]
    checked = subprocess.run([*command, "-t"], capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stderr
    with subprocess.Popen(command) as process:
        connection = http.client.HTTPConnection("nginx")
        try:
            while connection.sock is None:
                assert process.poll() is None
                asked = socket.socket(socket.AF_UNIX)
                if asked.connect_ex(str(place)):  # it is not there yet, or does not listen
                    asked.close()
                else:
                    connection.sock = asked
            yield connection
        finally:
            connection.close()
            process.terminate()


@pytest.mark.skipif(NGINX is None, reason="nginx is not installed (Debian: apt-get install nginx-light)")
@pytest.mark.parametrize(
    ("rules", "spaces"),
    [
        (Rules(default="v1", targets=TARGETS), ""),
        (Rules(default="v1", weights=WEIGHTS, cohorts=COHORTS, targets=TARGETS), ""),
        (Rules(default="v1", weights=(*WEIGHTS, Weight("rest", 56.67, "v4")), targets=TARGETS), ""),
        (Rules(default="v1", weights=WEIGHTS, cohorts=LISTED, targets=TARGETS), "user-1"),
    ],
    ids=["default", "all", "100 percent", "spaces"],
)
def test_nginx_agrees_with_the_sdk(rules: Rules, spaces: str, tmp_path: Path) -> None:
    router = Router(rules, spaces)
    attributes = [{}, *({"group": value} for value in (*AWKWARD, "BETA", "bet")), {"country": "eu", "group": "x"}]
    asked = [(user, {}) for user in USERS] + [("ann", attrs) for attrs in attributes]
    text = render(
        rules, "shop", user="$http_user", attrs={"group": "$http_group", "country": "$http_country"}, spaces=spaces
    )
    with nginx(tmp_path, text) as connection:
        for user, attrs in asked:
            connection.request("GET", "/", headers={"User": user.encode(), **attrs})
            version = router.choose(user, attrs).target
            assert connection.getresponse().read().decode() == f"{version} {TARGETS[version]}", (user, attrs)


def test_invalid_variable_name_is_rejected() -> None:
    with pytest.raises(ValueError, match="is not an NGINX variable"):
        render(Rules(default="v1", weights=WEIGHTS), "shop", user="$x; }")
    with pytest.raises(ValueError, match=r"attribute 'a\.b'"):
        render(Rules(default="v1", cohorts=(Cohort("c", Match("a.b", ("x",)), "v2"),)), "shop")
