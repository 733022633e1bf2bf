"""The clients of examples/clients on real nodes. The released ones go through the same stories as today's."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
from contextlib import closing, contextmanager, nullcontext
from decimal import Decimal
from pathlib import Path

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import HOST, LocalCluster, free_ports
from tests.system.contract_client import Client, Reply
from tests.system.proxies import Meddler, nginx
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODES = 3
DRIVERS = Path(__file__).parent / "clients"
ROOT = Path(__file__).resolve().parents[2]
GO, JAVASCRIPT = TODAY = [ROOT / "examples/clients/lastgood.go", ROOT / "examples/clients/lastgood.mjs"]
# People have copied the released ones, so these must keep working unchanged. Equal files run once.
RELEASED = sorted({path.read_bytes(): path for path in sorted(ROOT.glob("tests/compat/*/clients/*"))}.values())
# Tests of behaviour that was added after 0.5.0 also run with each later released client that differs from today's.
SINCE_0_6 = list({path.read_bytes(): path for path in (*RELEASED, *TODAY) if path.parts[-3] != "bd6bc719"}.values())
GO_SINCE_0_6 = [path for path in SINCE_0_6 if path.suffix == GO.suffix]
JAVASCRIPT_SINCE_0_6 = [path for path in SINCE_0_6 if path.suffix == JAVASCRIPT.suffix]
NAMES = (f"room-{number}" for number in itertools.count(1))
LOAD, SAVE = "^GET .*/state", "^PUT .*/state"


def clients(*paths: Path):
    return pytest.mark.parametrize("command", paths, indirect=True, ids=lambda path: f"{path.parts[-3]}{path.suffix}")


def build(client: Path, source: str, tmp_path: Path) -> list:
    """Returns the command that runs a program with this source and client."""
    program = {".mjs": "node", ".go": "go"}[client.suffix]
    if shutil.which(program) is None:
        pytest.skip(f"{program} is not on the PATH")
    (tmp_path / f"driver{client.suffix}").write_text(source, encoding="utf-8")
    if program == "node":
        shutil.copy(client, tmp_path)
        return ["node", tmp_path / "driver.mjs"]
    (tmp_path / "lastgood").mkdir()
    shutil.copy(client, tmp_path / "lastgood")
    (tmp_path / "go.mod").write_text("module driver\n\ngo 1.19\n")
    settings = {"GOCACHE": str(tmp_path.parent / "go"), "GOPATH": str(tmp_path / "path"), "GOFLAGS": "-buildvcs=false"}
    subprocess.run(["go", "build", "-o", "driver"], cwd=tmp_path, env=os.environ | settings, check=True)
    return [tmp_path / "driver"]


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    @functools.cache
    def driver(client: Path) -> list:
        return build(client, (DRIVERS / f"driver{client.suffix}").read_text(), tmp_path_factory.mktemp("driver"))

    return driver


@pytest.fixture
def command(request, built):
    return built(request.param)


class Driver:
    """Has a client execute commands, and returns its answers."""

    def __init__(self, process: subprocess.Popen) -> None:
        self.process = process

    def __call__(self, words: str) -> list[str]:
        print(*words.split(), sep="\n", file=self.process.stdin, flush=True)
        return [self.process.stdout.readline().strip() for _ in words.split()]


@contextmanager
def driven(command, name, urls, **env):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, name, *urls], env=os.environ | env, **pipes) as process:
        try:
            yield Driver(process)
        finally:
            process.kill()


class Room:
    """A new room, as another client sees it."""

    def __init__(self, api: Client) -> None:
        self.api, self.name = api, next(NAMES)
        self.path = f"/v1/spaces/{self.name}"

    def load(self) -> Reply:
        return self.api.ask("GET", f"{self.path}/state")

    def save(self, state) -> None:
        self.api.good("PUT", f"{self.path}/state", state, If_Match=self.load().headers["etag"])


@pytest.fixture
def room(whole):
    return Room(Client({node.id: node.http for node in whole.nodes}))


@pytest.fixture
def meddler(whole):
    with closing(Meddler(whole.endpoints)) as made:
        yield made


@pytest.fixture
def do(command, room, meddler):
    """A client behind the meddler that has saved 1 coin."""
    with driven(command, room.name, meddler.urls) as driver:
        assert driver("load earn") == ["0", "1"]
        yield driver


def refuse(status: int, code: str):
    problem = json.dumps({"code": code, "detail": "as the test says"}).encode()
    return lambda _: Reply(status, {"content-type": "application/problem+json"}, problem)


def lose_answer(then=lambda: None):
    def rule(request):
        until(lambda: request.send().status < 300, "the request was refused")
        then()

    return rule


@clients(*TODAY, *RELEASED)
@pytest.mark.parametrize("proxied", [False, True], ids=["direct", "nginx"])
def test_a_client_saves_each_state_once_and_no_bad_one_after_a_rollback(whole, meddler, command, proxied, tmp_path):
    leader = until(whole.leader, "no leader")
    room = Room(api := Client({node.id: node.http for node in whole.nodes if node.id != leader}))
    base = room.path
    api.good("PUT", base, {})
    with (
        nginx(meddler.urls, tmp_path) if proxied else nullcontext() as proxy,
        driven(command, room.name, [proxy] if proxied else meddler.urls) as do,
    ):
        assert do("load earn earn") == ["0", "1", "2"]
        assert api.ask("PUT", f"{base}/state", {"gold": -1}).code == "precondition_required"
        room.save({"gold": 10})
        assert do("earn load earn") == ["conflict", "10", "11"]

        assert do("guard earn fail earn load") == ["guarded", "12", "failed", "rolled back", "11"]
        assert do("guard earn") == ["guarded", "12"]
        (update,) = [one["id"] for one in api.good("GET", f"{base}/updates") if one["state"] == "open"]
        api.good("POST", f"/v1/updates/{update}/abort")
        assert do("earn load fail load") == ["rolled back", "rolled back", "failed", "11"]
        assert do("guard earn end") == ["guarded", "12", "confirmed"]

        meddler.once(SAVE, lose_answer(lambda: whole.kill(leader)))  # NGINX then repeats the save by itself
        assert do("earn earn") == ["13", "14"] and leader not in whole.running()
        meddler.once(SAVE, lose_answer(lambda: room.save({"gold": 20})))
        assert do("earn earn load watch") == ["15", "conflict", "20", "13"]

        api.good("POST", f"{base}/rollback", {"to": "lvc:2"})
        assert do("watch earn earn load earn") == ["14", "rolled back", "rolled back", "2", "3"]
    values = [one["value"] for one in api.good("GET", f"{base}/state/log?path=/gold")["values"]]
    assert values[::-1] == [1, 2, 10, 11, 12, 11, 12, 11, 12, 13, 14, 15, 20, 2, 3]
    assert not proxied or f"GET {base}/state 200 W/" in (tmp_path / "log").read_text()


@clients(*TODAY, *RELEASED)
def test_a_client_with_a_token_reaches_its_room_at_any_cluster_of_a_fleet(command, fleet):
    name = next(NAMES)
    for gold, cluster in zip((0, 2), fleet, strict=True):  # one of them redirects
        with driven(command, name, cluster.endpoints, **trusting(cluster)) as do:
            assert do("load earn guard earn end") == [str(gold), str(gold + 1), "guarded", str(gold + 2), "confirmed"]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fleet")
    with (
        LocalCluster.create(folder / "a", nodes=1, secure=True).up() as a,
        LocalCluster.create(folder / "b", nodes=1, secure=True, secure_like=a.folder).up() as b,
    ):
        trust = a.trust()
        words = f"a={a.endpoints[0]}", f"b={b.endpoints[0]}", "--cacert", trust.cafile, "--token-file", trust.token_file
        assert CliRunner().invoke(cli, ["fleet", "create", *words]).exit_code == 0
        yield a, b


def trusting(cluster: LocalCluster, role: str = "admin") -> dict[str, str]:
    trust = cluster.trust(role)
    return {"TOKEN": trust.token, "NODE_EXTRA_CA_CERTS": trust.cafile, "SSL_CERT_FILE": trust.cafile}


@clients(*SINCE_0_6)
def test_a_token_that_only_reads_loads_and_watches(command, fleet):
    cluster, name = fleet[0], next(NAMES)
    with (
        driven(command, name, cluster.endpoints, **trusting(cluster, "write")) as writer,
        driven(command, name, cluster.endpoints, **trusting(cluster, "read")) as reader,
    ):
        assert "forbidden" in reader("load")[0]  # it can't create the room
        assert writer("load earn") == ["0", "1"]
        assert reader("load watch") == ["1", "1"]
        assert "forbidden" in reader("earn")[0]


@pytest.mark.slow
@clients(*SINCE_0_6)
def test_a_wrong_setting_is_named_and_is_no_unknown_outcome(command, fleet, whole):
    secure, (plain, *_), dead = fleet[0].endpoints[0], whole.endpoints, f"https://{HOST}:{free_ports(1)[0]}"
    for urls, env, words in [
        ([secure], {}, ["certificate"]),
        ([dead, secure], {}, ["certificate"]),
        ([plain], {"TOKEN": "top\nsecret"}, ["header"]),
        ([plain.removeprefix("http://")], {}, ["URL"]),
        ([plain.replace("http:", "https:")], {}, ["HTTPS client", "WRONG_VERSION"]),
        ([], {}, ["Nodes", "nodes"]),
    ]:
        with driven(command, next(NAMES), urls, **env) as do:
            (told,) = do("load")
            assert any(word in told for word in words) and "secret" not in told, (urls, told)
    with driven(command, next(NAMES), [secure, plain]) as do:  # one bad certificate does not stop the other nodes
        assert do("load earn") == ["0", "1"]


@clients(*SINCE_0_6)
def test_a_refusal_that_lasts_is_not_repeated(do, meddler, room):
    for rule, word in [
        (refuse(507, "storage_full"), "storage_full"),
        (lambda _: Reply(413, {"content-type": "text/html"}, b"<h1>Too large</h1>"), "413"),
        (lambda request: Reply(301, {"location": request.target}, b""), "301"),
    ]:
        meddler.once(SAVE, rule)
        assert word in do("earn")[0]
    meddler.once(SAVE, refuse(503, "no_leader"))
    meddler.once(SAVE, refuse(507, "storage_full"))
    assert "storage_full" in do("earn")[0]
    assert room.load().body == {"gold": 1}


@clients(*SINCE_0_6)
def test_a_save_with_an_unknown_outcome_can_be_repeated(do, meddler, room):
    meddler.once(SAVE, lose_answer())
    meddler.once(SAVE, refuse(507, "storage_full"))  # true of this attempt only
    assert do("earn save earn") == ["unknown", "2", "3"]
    assert room.load().headers["x-lastgood-lvc"] == "3"


def repeat_as_before_0_6(request):
    """Sends a save twice. The second gets 412, as from a node that does not recognize it."""
    lose_answer()(request)
    return dataclasses.replace(request, target=request.target.partition("?")[0]).send()


@clients(*SINCE_0_6)
def test_a_client_asks_after_each_412_who_has_saved(do, meddler, room):
    meddler.once(SAVE, repeat_as_before_0_6)
    assert do("earn earn") == ["2", "3"]
    meddler.once(SAVE, repeat_as_before_0_6)
    meddler.once("/moment", refuse(410, "outside_window"))
    assert do("earn load") == ["unknown", "4"]


@clients(*SINCE_0_6)
def test_a_weakened_tag_is_sent_as_the_node_made_it(do, meddler, room):
    def weaken(request):
        reply = request.send()
        reply.headers["etag"] = "W/" + reply.headers["etag"]
        return reply

    made = room.load().headers["etag"]
    meddler.once(LOAD, weaken)
    assert do("load earn") == ["1", "2"] and made in meddler.requests[-1].headers.values()


@clients(*SINCE_0_6)
def test_a_room_is_deleted_only_if_it_is_unchanged(do, meddler, room):
    room.save({"gold": 10})
    assert do("delete load") == ["conflict", "10"]
    room.api.good("POST", f"{room.path}/rollback", {"to": "lvc:1"})
    assert do("delete load") == ["rolled back", "1"]
    meddler.once("^DELETE", lose_answer(lambda: room.api.good("PUT", room.path, {})))  # a player opens it anew
    assert do("delete") == ["deleted"] and room.api.ask("GET", room.path).status == 200
    assert do("delete load delete delete") == ["rolled back", "0", "deleted", "deleted"]
    assert room.api.ask("GET", room.path).status == 404


@clients(*SINCE_0_6)
def test_a_load_waits_for_the_rollback_of_a_guard_whose_abort_failed(do, meddler):
    meddler.once("/abort", refuse(403, "forbidden"))
    assert do("guard earn fail load earn") == ["guarded", "2", "failed", "1", "2"]


@clients(*GO_SINCE_0_6)
def test_a_guard_rolls_back_if_its_context_ends_or_its_block_panics(do, meddler, room):
    for words, told in [("cancel fail", "failed"), ("cancel end", "canceled"), ("panic", "panicked")]:
        assert do(f"guard earn {words}")[-1] == told
        assert room.load().body == {"gold": 1}
        assert do("renew load") == ["ok", "1"]

    def cancel_on_the_way(request):
        do.process.send_signal(signal.SIGUSR1)
        return request.send()

    meddler.once("^POST .*/updates$", cancel_on_the_way)
    if do("guard") == ["guarded"]:  # the answer was faster than the signal
        assert do("fail") == ["failed"]
    assert do("renew load") == ["ok", "1"]
    assert [one for one in room.api.good("GET", f"{room.path}/updates") if one["state"] == "open"] == []


@clients(*GO_SINCE_0_6)
def test_a_cancelled_call_says_so_and_whether_it_may_have_happened(do, meddler):
    assert do("cancel load earn guard renew load") == ["ok", "canceled", "canceled", "canceled", "ok", "1"]

    def cancel(_):
        do.process.send_signal(signal.SIGUSR1)
        until(lambda: told, "the call has not ended")

    for pattern, word, expected in [(LOAD, "load", "canceled"), (SAVE, "earn", "canceled, unknown")]:
        told = []
        meddler.once(pattern, cancel)
        told += do(word)
        assert told == [expected] and do("renew") == ["ok"]


LONG = ["76561198000000001", "-9007199254740993", "79228162514264337593543950.335", "99999999999999.99", "1e-400"]
SHORT = ["0", "-1.50", "1E+2", "9007199254740992", "123450000000000000000", "0.30000000000000004", "5e-324"]


def loading(text: str):
    """Answers a load with `text`, whatever a node would make of its numbers."""
    body = text.encode()
    return lambda request: Reply(200, request.send().headers | {"content-length": str(len(body))}, body)


def copy(do, meddler, text: str, word: str = "copy"):
    """Has the client load `text` and save it. Returns the saved value with exact numbers, else the client's answer."""
    meddler.once(LOAD, loading(text))
    (told,) = do(word)
    return exact(meddler.requests[-1].body) if told == "copied" else told


def exact(text):
    return json.loads(text, parse_float=Decimal)


def random_numbers(count: int) -> list[str]:
    chance = random.Random(63)
    return [
        f"{chance.choice(['', '-'])}{chance.randrange(10 ** chance.randint(1, 25))}"
        + chance.choice(["", f".{chance.randrange(10 ** chance.randint(1, 25))}"])
        + chance.choice(["", "", f"E{chance.randint(-340, 250)}"])
        for _ in range(count)
    ]


@clients(*SINCE_0_6)
def test_each_number_is_saved_as_it_was_loaded(do, meddler, command):
    if command[0] != "node":
        assert do("use-number") == ["ok"]
    texts = json.dumps([*LONG, 'a"', "\\", LONG[0], f'\\" {LONG[0]} é\n'])
    for numbers in [*([one] for one in LONG), SHORT, random_numbers(2000)]:
        text = f'{{"{LONG[0]}": {texts}, "__proto__": [{", ".join(numbers)}]}}'
        assert copy(do, meddler, text) == exact(text)


@clients(*JAVASCRIPT_SINCE_0_6)
def test_javascript_has_other_types_only_for_what_no_number_holds(do, meddler):
    meddler.once(LOAD, loading("[17, 0.1, 123450000000000000000, 76561198000000001, 99999999999999.99]"))
    assert do("types") == [
        "Number:17 Number:0.1 Number:123450000000000000000 BigInt:76561198000000001 LongDecimal:99999999999999.99"
    ]
    meddler.once(LOAD, loading(f"[{10**21}, 1e21]"))
    assert do("types") == [f"BigInt:{10**21} Number:1e+21"]


@clients(*GO_SINCE_0_6)
def test_go_does_not_save_a_number_that_it_has_rounded(do, meddler):
    for number in LONG:
        assert f"rounded: load {number} into" in copy(do, meddler, f'["\\"", {{"n": {number}}}]')
        assert f"rounded: load {number} into" in copy(do, meddler, f'{{"x": {number}}}', "copy-typed")
    text = f'[{", ".join(SHORT)}, "{LONG[0]}"]'
    assert copy(do, meddler, text) == exact(text)
    text = f'{{"id": {LONG[0]}, "money": {LONG[2]}, "x": 0.10000000000000001}}'
    assert copy(do, meddler, text, "copy-typed") == exact(text) | {"x": Decimal("0.1")}


def example(language: str) -> str:
    return (ROOT / "docs/clients.md").read_text(encoding="utf-8").partition(f"```{language}\n")[2].partition("```")[0]


@pytest.mark.slow
def test_the_examples_of_the_manual_earn_a_coin_and_close_empty_rooms(whole, room, tmp_path):
    node, empty, played = whole.endpoints[0], Room(room.api), Room(room.api)
    for one, players in ((empty, []), (played, ["ann"])):
        room.api.good("PUT", one.path, {})
        one.save({"players": players})
    script = example("js").replace("http://127.0.0.1:7801", node).replace("room-17", room.name)
    subprocess.run(build(JAVASCRIPT, script, tmp_path), check=True)
    assert room.load().body == {"gold": 1}
    program = f"""package main
    import ("context"; "errors"; "os"; "driver/lastgood")
    {example("go")}
    func main() {{
        client := &lastgood.Client{{Nodes: os.Args[1:2]}}
        if err := closeEmpty(context.Background(), client, os.Args[2:]); err != nil {{ panic(err) }}
    }}"""
    subprocess.run([*build(GO, program, tmp_path), node, empty.name, played.name], check=True)
    assert [room.api.ask("GET", one.path).status for one in (empty, played)] == [404, 200]
