"""A CA that openssl makes by default has no `keyUsage`. Clients accept it if the user has named it."""

import shutil
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest

import lastgood
from lastgood.connection.trust import create_tls_context
from lastgood_server.cluster.telemetry.tracing import SpanExporter
from lastgood_server.tools import probe

pytestmark = pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")
SOON = lastgood.Timing(timeout_s=5.0, unreachable_s=0.05, connect_s=2.0)
MAKE_CERTIFICATES = """set -e
printf '[req]\ndistinguished_name=req\n' > empty.cnf
request="openssl req -config empty.cnf -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
for ca in ca other; do $request -x509 -addext basicConstraints=CA:TRUE -keyout $ca.key -out $ca.pem -subj /CN=$ca; done
$request -keyout n1.key -out n1.csr -subj /CN=n1
echo subjectAltName=IP:127.0.0.1 > extensions
openssl x509 -req -in n1.csr -CA ca.pem -CAkey ca.key -set_serial 1 -extfile extensions -out n1.pem
"""


class TurnAway(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_error(401)

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass


@pytest.fixture
def url(tmp_path, monkeypatch):
    """A server whose response 401 shows that a client has accepted its certificate."""
    monkeypatch.chdir(tmp_path)
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    subprocess.run(MAKE_CERTIFICATES, shell=True, check=True, capture_output=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain("n1.pem", "n1.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), TurnAway) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"https://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("cafile", ["ca.pem", None])
async def test_sdk_accepts_it_as_cafile_or_from_the_environment(url, cafile, monkeypatch):
    if cafile is None:
        monkeypatch.setenv("SSL_CERT_FILE", "ca.pem")
    async with lastgood.connect(url, cafile=cafile, timing=SOON) as store:
        with pytest.raises(lastgood.Unauthorized):
            await store.space("room")


@pytest.mark.parametrize(("host", "cafile"), [("localhost", "ca.pem"), ("127.0.0.1", "other.pem"), ("127.0.0.1", None)])
async def test_names_and_chains_are_verified(url, host, cafile):
    async with lastgood.connect(url.replace("127.0.0.1", host), cafile=cafile, timing=SOON) as store:
        with pytest.raises(lastgood.Unavailable, match="certificate verification failed"):
            await store.space("room")


def test_probe_and_tracing_accept_it(url, monkeypatch):
    assert probe.fetch(url, "/readyz", trust=SimpleNamespace(cafile="ca.pem", token=None), timeout_s=60).status == 401
    monkeypatch.setenv("SSL_CERT_FILE", "ca.pem")
    exporter = SpanExporter(url, {})
    exporter.close()
    assert exporter._post(b"{}") == 401


def test_authorities_of_the_system_keep_the_strict_check(url):
    assert create_tls_context().verify_flags == ssl.create_default_context().verify_flags
