"""The container's health check. It exits with status 0 if /readyz reports that the local node is ready.

It uses http.client because urllib would send the request to the proxy in `http_proxy`. It runs every few seconds, so it
imports as little as possible.
"""

import http.client
import os
import ssl
import sys
import tomllib

TIMEOUT_S = 2


def is_ready(config_path: str) -> bool:
    settings = {}
    if os.path.exists(config_path):
        with open(config_path, "rb") as file:
            settings = tomllib.load(file)
    listen_address = os.environ.get("LASTGOOD_HTTP_LISTEN") or settings.get("http_listen", "127.0.0.1:7801")
    port = int(listen_address.rpartition(":")[2])
    if os.environ.get("LASTGOOD_TLS_CERT") or settings.get("tls_cert"):
        # The request stays on loopback and contains no secrets, so the certificate need not be verified.
        tls_context = ssl._create_unverified_context()
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, context=tls_context)
    else:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    try:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    except OSError, http.client.HTTPException:
        return False


if __name__ == "__main__":
    sys.exit(not is_ready(*sys.argv[1:]))
