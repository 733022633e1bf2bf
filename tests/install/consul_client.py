"""Exercises a Consul client library. It runs in an environment that has that library but not this project.

consul_client.py sync|asyncio|consul-kv URL
"""

import asyncio
import base64
import sys
import threading
import urllib.error
import urllib.request
from urllib.parse import urlsplit

BINARY = bytes(range(256))


def later(url, value):
    """Writes once the client waits."""
    request = urllib.request.Request(url, data=value, method="PUT")
    threading.Timer(0.5, lambda: urllib.request.urlopen(request, timeout=20).close()).start()


def operation(verb, key, value=b"", **rest):
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value).decode(), **rest}}


def with_consul(client, do, url):
    """`do` waits for what a call gives. All releases of the module `consul` have these calls."""
    kv = client.kv
    assert do(kv.get("c/none")) == ("1", None), "missing"
    assert do(kv.put("c/a", "text", flags=2**64 - 1)) is True
    index, found = do(kv.get("c/a"))
    assert (found["Key"], found["Value"], found["Flags"], found["LockIndex"]) == ("c/a", b"text", 2**64 - 1, 0)
    assert int(index) == found["ModifyIndex"] == found["CreateIndex"] > 1
    do(kv.put("c/deep/binary", BINARY)), do(kv.put("c/deep/empty", "")), do(kv.put("c/folder/", None))
    every = {one["Key"]: one["Value"] for one in do(kv.get("c/", recurse=True))[1]}
    assert every == {"c/a": b"text", "c/deep/binary": BINARY, "c/deep/empty": None, "c/folder/": None}
    assert do(kv.get("c/", keys=True, separator="/"))[1] == ["c/a", "c/deep/", "c/folder/"]
    assert do(kv.get("c/d", keys=True))[1] == ["c/deep/binary", "c/deep/empty"]
    assert do(kv.put("c/a", "no", cas=0)) is False and do(kv.put("c/b", "new", cas=0)) is True
    assert do(kv.put("c/a", "yes", cas=found["ModifyIndex"])) is True

    index, found = do(kv.get("c/", recurse=True, consistency="consistent"))
    assert do(kv.get("c/", index=index, wait="10ms", recurse=True)) == (index, found), "nothing has changed"
    later(f"{url}/v1/kv/c/b", b"changed")
    after, found = do(kv.get("c/b", index=index, wait="20s"))
    assert found["Value"] == b"changed" and int(after) > int(index)

    if hasattr(client, "txn"):
        done = do(client.txn.put([operation("set", "c/t", b"1"), operation("get", "c/t"), operation("delete", "c/a")]))
        assert [one["KV"]["Value"] for one in done["Results"]] == [None, "MQ=="] and done["Errors"] is None
        try:
            do(client.txn.put([operation("set", "c/t", b"2"), operation("check-index", "c/t", Index=1)]))
            raise SystemExit("a condition that does not hold must be refused")
        except Exception as error:  # each release has another class for it
            assert "409" in str(error) and '"OpIndex":1' in str(error), error
        assert do(kv.get("c/t"))[1]["Value"] == b"1" and do(kv.get("c/a"))[1] is None

    assert do(kv.delete("c/b", cas=1)) is False and do(kv.delete("c/b")) is True and do(kv.delete("c/b")) is True
    assert do(kv.delete("c/", recurse=True)) is True
    after, found = do(kv.get("c/", recurse=True))
    assert found is None and int(after) > int(index), "an index never goes back"


def with_consul_kv(url):
    from consul_kv import Connection

    client = Connection(endpoint=f"{url}/v1/")
    client.put("k/a", "text")
    client.put("k/empty", "")
    client.put_mapping({"k/deep/b": "1", "k/deep/c": "2"})
    assert client.get("k/a") == {"k/a": "text"}
    assert client.get_dict("k") == {"k": {"a": "text", "empty": None, "deep": {"b": "1", "c": "2"}}}
    (value, index) = client.get_cas("k/a")["k/a"]
    assert value == "text" and index > 0
    for wrong, status in ((lambda: client.get("none"), 404), (lambda: client.put_mapping({"k/a": 1}, "cas"), 409)):
        try:
            wrong()
            raise SystemExit(f"expected {status}")
        except urllib.error.HTTPError as error:
            assert error.code == status, error
    client.delete("k/a")
    client.delete("k", recurse=True)
    try:
        client.get("k", recurse=True)
        raise SystemExit("all keys are deleted")
    except urllib.error.HTTPError as error:
        assert error.code == 404


def main(how, url):
    place = urlsplit(url)
    if how == "consul-kv":
        with_consul_kv(url)
    elif how == "sync":
        import consul

        with_consul(consul.Consul(host=place.hostname, port=place.port), lambda found: found, url)
    else:
        import consul.aio

        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)

        async def connected():
            return consul.aio.Consul(host=place.hostname, port=place.port)

        client = loop.run_until_complete(connected())
        with_consul(client, loop.run_until_complete, url)
        if hasattr(client, "close"):
            loop.run_until_complete(client.close())


main(*sys.argv[1:])
print("every call answered as Consul does")
