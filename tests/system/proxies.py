"""Proxies in front of nodes: NGINX as the manual configures it, and a proxy that tests can script."""

import re
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from lastgood_server.tools.local import free_ports
from lastgood_server.tools.local_config import HOST
from tests.contract.nginx import NGINX, TEMPORARY
from tests.system.contract_client import PATIENCE_S, Reply, send
from tests.system.users import listens

MANUAL = Path(__file__).parents[2] / "docs/operations.md"


def configuration_from_manual(urls: Sequence[str], port: int, certificates: Path | None) -> str:
    """Adapts the manual's configuration to these nodes. Without a directory of certificates, it omits TLS."""
    (text,) = re.findall(r"```nginx\n(.*?)```", MANUAL.read_text(encoding="utf-8"), re.DOTALL)
    options = "" if certificates else " max_fails=0"  # the plain nodes are meddlers, which break connections on purpose
    servers = "".join(f"server {urlsplit(url).netloc}{options};\n" for url in urls)
    text, count = re.subn(r"( *server 10\.0\.0\.\d:7801;\n)+", servers, text)
    assert count and "listen 443 " in text
    text = text.replace("listen 443 ", f"listen {HOST}:{port} ").replace("lastgood.example", "localhost")
    if certificates:
        return text.replace("/etc/nginx/lastgood", str(certificates))
    return re.sub(r" *(proxy_)?ssl_.*\n| ssl(?=;)", "", text).replace("https://", "http://")


@contextmanager
def nginx(
    urls: Sequence[str], folder: Path, certificates: Path | None = None, *, directives: str = ""
) -> Iterator[str]:
    """Yields the URL of an NGINX before these nodes. `folder/log` has a line for each request.

    `directives` are added to the manual's `server` block.
    """
    if NGINX is None:
        pytest.skip("nginx is not installed (Debian: apt-get install nginx-light)")
    (port,) = free_ports(1)  # not one that the kernel may give to somebody else meanwhile
    configuration = configuration_from_manual(urls, port, certificates).replace("server {", f"server {{ {directives}")
    (folder / "nginx.conf").write_text(
        f"""daemon off; master_process off; pid {folder}/pid; error_log stderr;
        events {{}}
        http {{
            log_format brief escape=none "$request_method $uri $status $sent_http_etag"; access_log {folder}/log brief;
            gzip_min_length 1;  # the states of tests are short
            {"".join(f"{kind}_temp_path {folder}/{kind};" for kind in TEMPORARY)}
            {configuration}
        }}"""
    )
    with subprocess.Popen([NGINX, "-p", folder, "-c", folder / "nginx.conf", "-e", "stderr"]) as process:
        try:
            while not listens(port):
                assert process.poll() is None
            yield f"{'https' if certificates else 'http'}://{HOST}:{port}"
        finally:
            process.terminate()


@dataclass
class Request:
    node: str
    method: str
    target: str
    headers: dict[str, str]
    body: bytes

    def send(self) -> Reply:
        return send(self.method, self.node + self.target, self.body or None, self.headers, PATIENCE_S)


Rule = Callable[[Request], Reply | None]  # None: the connection breaks


class Meddler:
    """Passes requests on to nodes, each at one of `urls`, unless a rule takes them."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self.requests: list[Request] = []
        self._rules: list[tuple[str, Rule]] = []
        self._choosing = threading.Lock()
        self._servers = [self._serve(node) for node in nodes]
        self.urls = [f"http://{HOST}:{server.server_port}" for server in self._servers]

    def once(self, pattern: str, rule: Rule) -> None:
        """Gives the next request whose method and target match to `rule`."""
        self._rules.append((pattern, rule))

    def close(self) -> None:
        for server in self._servers:
            server.shutdown()
            server.server_close()
        assert not self._rules, "no request has matched"

    def _answer(self, request: Request) -> Reply | None:
        self.requests.append(request)
        line = f"{request.method} {request.target}"
        with self._choosing:  # concurrent requests must not take the same rule
            if match := next((entry for entry in self._rules if re.search(entry[0], line)), None):
                self._rules.remove(match)
        if match is None:
            return request.send()
        try:
            return match[1](request)
        except ConnectionRefusedError:  # this node is dead, so the rule is for the next attempt
            self._rules.insert(0, match)
            raise

    def _serve(self, node: str) -> ThreadingHTTPServer:
        answer = self._answer

        class Handler(BaseHTTPRequestHandler):
            def pass_on(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                with suppress(OSError, HTTPException):  # the node or the client is gone
                    if reply := answer(Request(node, self.command, self.path, dict(self.headers), body)):
                        self.send_response_only(reply.status)
                        for name, value in (reply.headers | {"connection": "close"}).items():
                            self.send_header(name, value)
                        self.end_headers()
                        self.wfile.write(reply.content)

            do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = pass_on  # noqa: N815

        server = ThreadingHTTPServer((HOST, 0), Handler)
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        return server
