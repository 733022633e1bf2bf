"""The clients in examples/clients on real nodes. Released versions run the same scenarios as the current ones."""

import dataclasses
import functools
import itertools
import json
import os
import random
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from decimal import Decimal
from pathlib import Path

import pytest
from click.testing import CliRunner

import lastgood.sync
from lastgood import space_key, space_name
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster, free_ports
from lastgood_server.tools.local_config import HOST
from tests.compat.releases import LAST, RECORDS
from tests.system.client_programs import DRIVERS, GO, JAVASCRIPT, TODAY, build
from tests.system.contract_client import Client, Reply
from tests.system.proxies import Meddler, nginx
from tests.system.sdk.save_rules_model import run_random_programs
from tests.tiers import slow_after
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODES = 3
# People have copied the released ones, so these must keep working unchanged. Equal files run once.
COPIES = [RECORDS[LAST] / "clients" / client.name for client in TODAY]
CLIENTS = list({path.read_bytes(): path for path in (*COPIES, *TODAY)}.values())
GO_CLIENTS = [path for path in CLIENTS if path.suffix == GO.suffix]
JAVASCRIPT_CLIENTS = [path for path in CLIENTS if path.suffix == JAVASCRIPT.suffix]
NAMES = (f"room-{number}" for number in itertools.count(1))
LOAD, SAVE = "^GET .*/state", "^PUT .*/state"


def client_id(path: Path) -> str:
    return f"{path.parts[-3]}{path.suffix}"


def clients(*paths: Path):
    return pytest.mark.parametrize("command", paths, indirect=True, ids=client_id)


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    @functools.cache
    def driver(client: Path, name: str = "driver") -> list:
        return build(client, (DRIVERS / f"{name}{client.suffix}").read_text(), tmp_path_factory.mktemp("driver"))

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

    def __init__(self, api: Client, name: str = "") -> None:
        self.api, self.name = api, name or next(NAMES)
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


@pytest.mark.slow
@clients(*CLIENTS)
def test_room_name_may_contain_colon_and_tilde(command, room, whole):
    with driven(command, f"~40:{room.name}", whole.endpoints) as driver:
        assert driver("load earn load") == ["0", "1", "1"]


@pytest.mark.slow
@pytest.mark.parametrize("client", TODAY, ids=client_id)
def test_put_survives_lost_responses_and_names_match_the_sdk(client, built, room, meddler):
    prefix = f"{room.name}:"
    overwritten = Room(room.api, f"{prefix}a")
    keys = ["user:42", "ann+x@example.org", "_a~40%41 /\n", "Zoë😀", "\ufeffa", "a" * 128, "a" * 129, "é" * 30]

    def lose_response(request):
        assert request.send().status == 200
        overwritten.save("newer")

    meddler.once("^PUT .*:a/state", lose_response)
    meddler.once("^PUT .*:b/state", lose_response)
    lines = subprocess.check_output([*built(client, "put"), meddler.urls[0], prefix, *keys], text=True).splitlines()
    assert lines[:5] == ["true", "false", "precondition_required", f"{prefix}b", "3 2"]
    assert lines[5:] == [f"{name} {json.dumps(space_key(name) is not None)}" for name in map(space_name, keys)]
    assert overwritten.load().headers["x-lastgood-lvc"] == "3"


@pytest.mark.parametrize("client", TODAY, ids=client_id)
@pytest.mark.slow
def test_listing_fails_after_its_last_row_if_a_state_is_unreadable(client, built, room, whole):
    prefix = f"{room.name}:"
    with lastgood.sync.connect(whole.endpoints) as store:
        store.put(f"{prefix}0", {"gold": 1, "seats": {1: "ann", "1": "bob"}})
    lines = subprocess.check_output([*built(client, "put"), whole.endpoints[0], prefix], text=True).splitlines()
    assert lines[3:] == [f"{prefix}a", f"{prefix}b", f"incomplete {prefix}0", "4 2"]


@pytest.mark.parametrize("client", TODAY, ids=client_id)
@pytest.mark.slow
def test_listing_names_the_undecidable_states(client, built, room, whole):
    prefix = f"{room.name}:"
    with lastgood.sync.connect(whole.endpoints) as store:
        store.put(f"{prefix}0", {"gold": "1,000"})
    lines = subprocess.check_output([*built(client, "put"), whole.endpoints[0], prefix], text=True).splitlines()
    assert lines[5:] == ["4 2", f"undecidable {prefix}0"]


def refuse(status: int, code: str):
    problem = json.dumps({"code": code, "detail": "as the test says"}).encode()
    return lambda _: Reply(status, {"content-type": "application/problem+json"}, problem)


def lose_answer(then=lambda: None):
    def rule(request):
        until(lambda: request.send().status < 300, "the request was refused")
        then()

    return rule


@clients(*CLIENTS)
@pytest.mark.parametrize("proxied", [False, True], ids=["direct", "nginx"])
def test_client_saves_each_state_once_and_no_bad_one_after_a_rollback(whole, meddler, command, proxied, tmp_path):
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
    values = [row["value"] for page in api.all_pages(f"{base}/state/log?path=/gold") for row in page["values"]]
    assert values[::-1] == [1, 2, 10, 11, 12, 11, 12, 11, 12, 13, 14, 15, 20, 2, 3]
    assert not proxied or f"GET {base}/state 200 W/" in (tmp_path / "log").read_text()


@pytest.mark.slow
@clients(*CLIENTS)
def test_client_with_a_token_reaches_its_room_at_any_cluster_of_a_fleet(command, fleet):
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


@clients(*CLIENTS)
def test_token_that_only_reads_loads_and_watches(command, fleet):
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
@clients(*CLIENTS)
def test_configuration_error_is_reported_as_a_definite_failure(command, fleet, whole):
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


@clients(*CLIENTS)
def test_permanent_error_is_not_retried(do, meddler, room):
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


@clients(*CLIENTS)
def test_save_with_an_unknown_outcome_can_be_retried(do, meddler, room):
    meddler.once(SAVE, lose_answer())
    meddler.once(SAVE, refuse(507, "storage_full"))  # true of this attempt only
    assert do("earn save earn") == ["unknown", "2", "3"]
    assert room.load().headers["x-lastgood-lvc"] == "3"


def lose_outcome(meddler) -> None:
    """Applies the next save, but makes its outcome unknown."""
    meddler.once(SAVE, lose_answer())
    meddler.once(SAVE, refuse(507, "storage_full"))


@clients(*TODAY)
def test_state_continues_from_its_own_saves_with_unknown_outcomes(do, meddler, room):
    lose_outcome(meddler)
    assert do("earn earn") == ["unknown", "3"]
    lose_outcome(meddler)
    assert do("earn") == ["unknown"]
    room.save({"gold": 20})
    assert do("earn load") == ["conflict", "20"]


@clients(*TODAY)
def test_404_from_a_proxy_is_retried_and_leaves_the_outcome_unknown(do, meddler, room):
    for content_type, body in [
        ("text/html", b"<h1>Not Found</h1>"),
        ("application/json", b'{"code": "not_found"}'),
        ("application/problem+json", b'{"title": "No route"}'),
    ]:
        reply = Reply(404, {"content-type": content_type}, body)
        for pattern in (LOAD, SAVE, "^GET /v1/watch"):
            meddler.once(pattern, lambda _, reply=reply: reply)
    assert do("load earn watch") == ["1", "2", "2"]

    for proxy_status, next_rule in [
        (404, refuse(507, "storage_full")),
        (507, refuse(507, "storage_full")),
        (504, lambda _: Reply(409, {}, b"")),
    ]:
        meddler.once(SAVE, lambda _, status=proxy_status: Reply(status, {}, b""))
        meddler.once(SAVE, next_rule)
        assert do("save") == ["unknown"]


@clients(*TODAY)
def test_success_or_403_from_a_proxy_is_retried(do, meddler, room):
    for reply in [
        Reply(200, {}, b""),
        Reply(200, {"content-type": "application/json"}, b"{}"),
        Reply(204, {}, b""),
        Reply(403, {}, b""),
    ]:
        for pattern in (LOAD, SAVE, "^GET /v1/watch", "^DELETE"):
            meddler.once(pattern, lambda _, reply=reply: reply)
    assert do("load earn watch delete") == ["1", "2", "2", "deleted"]
    assert room.load().status == 404


@clients(*TODAY)
def test_missing_etag_is_reported_and_never_causes_an_unconditional_save(do, meddler, room):
    def remove_etag(request):
        reply = request.send()
        assert "no-transform" in reply.headers["cache-control"]
        del reply.headers["etag"]
        return reply

    meddler.once(LOAD, remove_etag)
    (output,) = do("load")
    assert "no ETag; a proxy" in output
    meddler.once(SAVE, remove_etag)
    assert do("load earn load") == ["1", "unknown", "2"]


@clients(*TODAY)
@pytest.mark.parametrize("content_type", ["application/json", "text/html"])
def test_problem_document_is_recognized_whatever_its_content_type(do, meddler, room, content_type):
    problem = room.api.ask("GET", f"{room.path}-missing/state").content
    meddler.once(LOAD, lambda _: Reply(404, {"content-type": content_type}, problem))
    (output,) = do("load")  # a retry would reach the node and succeed
    assert "not_found" in output


def repeat_as_before_0_6(request):
    """Sends a save twice. The second gets 412, as from a node that does not recognize it."""
    lose_answer()(request)
    return dataclasses.replace(request, target=request.target.partition("?")[0]).send()


@clients(*CLIENTS)
def test_client_checks_after_a_412_whether_its_own_save_succeeded(do, meddler, room):
    meddler.once(SAVE, repeat_as_before_0_6)
    assert do("earn earn") == ["2", "3"]
    meddler.once(SAVE, repeat_as_before_0_6)
    meddler.once("/moment", refuse(410, "outside_window"))
    assert do("earn load") == ["unknown", "4"]


@clients(*CLIENTS)
def test_etag_weakened_by_a_proxy_is_sent_in_its_original_form(do, meddler, room):
    def weaken(request):
        reply = request.send()
        reply.headers["etag"] = "W/" + reply.headers["etag"]
        return reply

    made = room.load().headers["etag"]
    meddler.once(LOAD, weaken)
    assert do("load earn") == ["1", "2"] and made in meddler.requests[-1].headers.values()


@clients(*CLIENTS)
def test_room_is_deleted_only_if_it_is_unchanged(do, meddler, room):
    room.save({"gold": 10})
    assert do("delete load") == ["conflict", "10"]
    room.api.good("POST", f"{room.path}/rollback", {"to": "lvc:1"})
    assert do("delete load") == ["rolled back", "1"]
    meddler.once("^DELETE", lose_answer(lambda: room.api.good("PUT", room.path, {})))  # a player opens it anew
    assert do("delete") == ["deleted"] and room.api.ask("GET", room.path).status == 200
    assert do("delete load delete delete") == ["rolled back", "0", "deleted", "deleted"]
    assert room.api.ask("GET", room.path).status == 404


@pytest.mark.slow
@clients(*CLIENTS)
def test_load_waits_for_the_rollback_of_a_guard_whose_abort_failed(do, meddler):
    meddler.once("/abort", refuse(403, "forbidden"))
    assert do("guard earn fail load earn") == ["guarded", "2", "failed", "1", "2"]


@clients(*TODAY)
def test_failed_confirmation_reports_the_rollback(do, room):
    assert do("guard earn") == ["guarded", "2"]
    (update,) = room.api.good("GET", f"{room.path}/updates")
    room.api.good("POST", f"/v1/updates/{update['id']}/abort")
    assert "conflict: the guard has rolled the room back" in do("end")[0]


@clients(*GO_CLIENTS)
def test_guard_rolls_back_if_its_context_ends_or_its_block_panics(do, meddler, room):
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
    until(lambda: do("load") == ["canceled"], "the signal has not arrived")  # It must not cancel the next context.
    assert do("renew load") == ["ok", "1"]
    assert [one for one in room.api.good("GET", f"{room.path}/updates") if one["state"] == "open"] == []


@clients(*GO_CLIENTS)
def test_cancelled_call_reports_whether_its_outcome_is_unknown(do, meddler):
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


@clients(*CLIENTS)
def test_each_number_is_saved_as_it_was_loaded(do, meddler, command):
    if command[0] != "node":
        assert do("use-number") == ["ok"]
    texts = json.dumps([*LONG, 'a"', "\\", LONG[0], f'\\" {LONG[0]} é\n'])
    for numbers in [*([one] for one in LONG), SHORT, random_numbers(2000)]:
        text = f'{{"{LONG[0]}": {texts}, "__proto__": [{", ".join(numbers)}]}}'
        assert copy(do, meddler, text) == exact(text)


@clients(*JAVASCRIPT_CLIENTS)
def test_javascript_uses_special_types_only_if_number_would_lose_precision(do, meddler):
    meddler.once(LOAD, loading("[17, 0.1, 123450000000000000000, 76561198000000001, 99999999999999.99]"))
    assert do("types") == [
        "Number:17 Number:0.1 Number:123450000000000000000 BigInt:76561198000000001 LongDecimal:99999999999999.99"
    ]
    meddler.once(LOAD, loading(f"[{10**21}, 1e21]"))
    assert do("types") == [f"BigInt:{10**21} Number:1e+21"]


@clients(*GO_CLIENTS)
def test_go_does_not_save_a_number_that_it_has_rounded(do, meddler):
    for number in LONG:
        assert f"rounded: load {number} into" in copy(do, meddler, f'["\\"", {{"n": {number}}}]')
        assert f"rounded: load {number} into" in copy(do, meddler, f'{{"x": {number}}}', "copy-typed")
    text = f'[{", ".join(SHORT)}, "{LONG[0]}"]'
    assert copy(do, meddler, text) == exact(text)
    text = f'{{"id": {LONG[0]}, "money": {LONG[2]}, "x": 0.10000000000000001}}'
    assert copy(do, meddler, text, "copy-typed") == exact(text) | {"x": Decimal("0.1")}


# ---------------------------------------------------------------- changes, listings and batches

SAVE_MANY, LIST = "^POST /v1/states", "^GET /v1/states"


def only(client: Path):
    paths = [path for path in CLIENTS if path.suffix == client.suffix]
    return pytest.mark.parametrize("back_end_command", paths, indirect=True, ids=client_id)


@pytest.fixture(params=CLIENTS, ids=client_id)
def back_end_command(request, built):
    return built(request.param, "back_end")


@pytest.fixture
def prefix():
    return f"{next(NAMES)}-"


@pytest.fixture
def back_end(back_end_command, prefix, meddler):
    """A client behind the meddler. The room names in its commands are relative to `prefix`."""
    with driven(back_end_command, prefix, meddler.urls) as driver:
        yield driver


@pytest.fixture
def rooms(room, prefix):
    """The rooms a, b and c with 10 coins each, created without the `conditional` policy."""
    created = [Room(room.api, prefix + name) for name in "abc"]
    for new_room in created:
        room.api.good("PUT", new_room.path, {})
        new_room.save({"gold": 10})
    return created


def preceded_by(action):
    def rule(request):
        action()
        return request.send()

    return rule


def roll_back(room: Room) -> None:
    room.api.good("POST", f"{room.path}/rollback", {"to": "lvc:1"})


@pytest.mark.slow
def test_only_creating_or_saving_a_room_sets_its_policy(back_end, rooms, meddler, prefix):
    def is_conditional(name):
        return rooms[0].api.good("GET", f"/v1/spaces/{prefix}{name}")["policy"]["conditional"]

    assert back_end("load:a existing::a existing::new list") == ["ok", "ok", "not_found", "a=10,b=10,c=10"]
    assert {request.method for request in meddler.requests} == {"GET"}
    assert back_end("batch::5 save:a") == ["ok", "conflict"] and not is_conditional("a")
    meddler.once("^PATCH", refuse(507, "storage_full"))
    assert back_end("load:a save:a") == ["ok", "ok"] and not is_conditional("a")
    assert back_end("save:a load:new") == ["ok", "ok"]
    assert is_conditional("a") and is_conditional("new")


def test_changes_on_shared_handles_queue_without_conflicts_or_deadlocks(back_end):
    assert back_end("concurrently:a:10 crosswise:a,b:5 calls list") == ["ok", "ok", "20", "a=10,b=0"]
    assert back_end("load:a guarded:a save:a") == ["ok", "11", "conflict"]


@pytest.mark.slow
def test_competing_clients_lose_no_change_when_the_leader_fails(built, whole, rooms, prefix):
    leader = until(whole.leader, "no leader")
    with (
        driven(built(GO, "back_end"), prefix, whole.endpoints) as go,
        driven(built(JAVASCRIPT, "back_end"), prefix, whole.endpoints[::-1]) as javascript,
        ThreadPoolExecutor() as pool,
    ):
        assert go("pad:a:200000 pad:b:5000") == ["11", "11"]
        runs = [pool.submit(client, "concurrently:a,b:5 concurrently:a:5 " * 10) for client in (go, javascript)]
        until(lambda: rooms[0].load().body["gold"] > 40, "the clients made no progress")
        whole.kill(leader)
        assert [run.result() for run in runs] == [["ok"] * 20] * 2
        assert go("list") == ["a=211,b=-89,c=10"]


@pytest.mark.parametrize(("names", "save"), [("a", SAVE), ("a,b", SAVE_MANY)], ids=["single", "atomic"])
def test_change_runs_its_function_again_only_after_a_conflict(back_end, rooms, meddler, names, save):
    def outcome():
        result, calls = back_end(f"change:{names} calls")
        return result.partition(",")[0], int(calls), rooms[0].load().body["gold"]

    meddler.once(save, preceded_by(lambda: rooms[0].save({})))  # no field of the first attempt may survive
    assert outcome() == ("1", 2, 1)
    meddler.once(save, lose_answer(lambda: rooms[0].save({"gold": 20})))
    assert outcome() == ("2", 3, 20)
    meddler.once(save, lose_answer())
    meddler.once(save, refuse(507, "storage_full"))
    assert outcome() == ("unknown", 4, 21)
    meddler.once(save, preceded_by(lambda: roll_back(rooms[0])))
    assert outcome() == ("rolled back", 5, 10)

    def conflict_and_roll_back_before_the_next_load():
        rooms[0].save({"gold": 30})
        meddler.once(f"^GET {rooms[0].path}/state", preceded_by(lambda: roll_back(rooms[0])))

    meddler.once(save, preceded_by(conflict_and_roll_back_before_the_next_load))
    assert outcome() == ("rolled back", 6, 10)
    assert rooms[1].load().body == {"gold": 7 if "b" in names else 10}


todays_back_ends = pytest.mark.parametrize("back_end_command", TODAY, indirect=True, ids=client_id)


@todays_back_ends
def test_change_does_not_make_later_puts_fail(back_end, rooms):
    assert back_end("change:a change:b,c") == ["11", "11,9"]
    for changed_room in rooms:
        changed_room.api.good("PUT", f"{changed_room.path}/state?create=true", {"gold": 0})


def pauses_of(meddler):
    return [json.loads(request.body) for request in meddler.requests if request.target.endswith("/pause")]


def lose_attempts(meddler, save, room, count):
    """Lets another writer win, as if any pause had expired."""

    def overtake():
        for pause in pauses_of(meddler)[-1:]:
            room.api.good("POST", f"{room.path}/pause", pause | {"seconds": 0})
        room.save({"gold": 10, "gems": 500})

    for _ in range(count):
        meddler.once(save, preceded_by(overtake))


@pytest.mark.slow
@todays_back_ends
@pytest.mark.parametrize(("names", "save"), [("a", SAVE), ("b,a", SAVE_MANY)], ids=["single", "atomic"])
def test_losing_change_pauses_at_most_twice_and_releases_its_pauses(back_end, rooms, meddler, names, save):
    def outcome():
        meddler.requests.clear()
        return back_end(f"change:{names}")[0], [pause["seconds"] for pause in pauses_of(meddler)]

    count = len(names.split(","))
    lose_attempts(meddler, save, rooms[0], 3)
    assert outcome()[1] == [1.2] * count
    assert all(pause["replace"] is False for pause in pauses_of(meddler))
    last_save = [request for request in meddler.requests if request.method in ("PUT", "POST")][-1]
    assert pauses_of(meddler)[0]["tx_id"] in last_save.target + last_save.body.decode()
    assert rooms[0].load().body == {"gold": 11 if count == 1 else 9, "gems": 500}
    lose_attempts(meddler, save, rooms[0], 6)
    assert outcome()[1] == ([1.2] * count + [0] * count) * 2
    lose_attempts(meddler, save, rooms[0], 3)
    meddler.once(save, refuse(507, "storage_full"))
    assert outcome() == ("storage_full", [1.2] * count + [0] * count)
    lose_attempts(meddler, save, rooms[0], 3)
    meddler.once(f"{rooms[0].path}/pause", refuse(429, "rate_limited"))
    assert outcome() == ("11" if count == 1 else "13,9", [1.2])


@todays_back_ends
@pytest.mark.parametrize(("verb", "no_pause"), [("change", "1"), pytest.param("slow", "", marks=pytest.mark.slow)])
def test_change_does_not_pause_if_disabled_or_slow(back_end_command, prefix, rooms, meddler, verb, no_pause):
    lose_attempts(meddler, SAVE, rooms[0], 3)
    with driven(back_end_command, prefix, meddler.urls, NO_PAUSE=no_pause) as back_end:
        assert (back_end(f"{verb}:a calls"), pauses_of(meddler)) == (["11", "4"], [])


@pytest.mark.slow
def test_go_change_and_save_preserve_undeclared_fields(built):
    finished = subprocess.run(built(GO, "undeclared"), capture_output=True, text=True)
    assert (finished.stdout, finished.stderr, finished.returncode) == ("", "", 0)


@pytest.mark.slow
def test_go_reports_the_status_of_a_proxy_when_the_context_expires(built):
    finished = subprocess.run(built(GO, "gateway"), capture_output=True, text=True)
    assert (finished.stdout, finished.stderr, finished.returncode) == ("", "", 0)


def test_failed_changes_save_nothing_and_release_their_rooms(back_end, rooms, meddler):
    assert back_end("failing:a failing:a,b calls") == ["conflict", "conflict", "2"]
    meddler.once(SAVE_MANY, refuse(410, "gone"))
    for command, message in [
        ("change:a,b", "unknown"),
        ("nested:a", "nested"),
        ("nested:a,b", "nested"),
        ("change:a,b,a", "more than once"),
        ("change", "1 to 16 rooms, but got 0"),
        ("change:" + ",".join("a" * 17), "1 to 16 rooms, but got 17"),
        ("guarded:a,b", "update_in_progress"),
    ]:
        assert message in back_end(command)[0], command
    assert back_end("change:a,b,c") == ["11,9,9"]


@only(JAVASCRIPT)
def test_overlapping_saves_report_conflicts_instead_of_unknown_outcomes(back_end, rooms, meddler):
    def has_processed_a_save():
        return any(request.method == "PATCH" for request in meddler.requests)

    for _ in range(2):  # two saves are delayed until the third has advanced the handle's version
        meddler.once(SAVE, preceded_by(lambda: until(has_processed_a_save, "no save succeeded")))
    assert back_end("load:a overlap:a save:a") == ["ok", "conflict,conflict,saved", "ok"]


@only(JAVASCRIPT)
def test_javascript_change_handles_misuse_and_queue_timeouts(back_end):
    assert "return nothing" in back_end("returning:a")[0]
    assert back_end("no-default:a later:a impatient::b") == ["not_found", "2", "1,rate_limited,2"]


@only(JAVASCRIPT)
def test_javascript_listing_rejects_a_filter_that_it_would_ignore(back_end):
    assert "but got a string" in back_end("bare-filter::gold<0")[0]
    assert 'unknown option "filter"' in back_end("misnamed-filter::gold<0")[0]


@only(GO)
def test_go_change_handles_misuse_panics_and_cancellation(back_end):
    assert "non-nil pointer" in back_end("no-pointer:a")[0]
    assert back_end("panic:a,b impatient:a change:a,b") == ["panicked", "context deadline exceeded", "1,-1"]


def test_changes_and_batches_preserve_long_numbers(back_end, back_end_command, rooms, prefix, whole):
    rooms[0].save({"gold": 0, "id": int(LONG[0])})
    assert back_end("change:a change:a,b list batch::7") == ["1", "2,9", "a=2,b=9,c=10", "ok"]
    if back_end_command[0] != "node":
        with driven(back_end_command, prefix, whole.endpoints, FLOATS="1") as rounding:
            assert all("rounded" in result for result in rounding("list batch::8 change:a change:b,a")[1:])
    assert rooms[0].load().body == {"gold": 7, "id": int(LONG[0])}


def short_page(request):
    return dataclasses.replace(request, target=request.target.replace("limit=1000", "limit=1")).send()


def test_listings_follow_pages_and_return_conditional_handles(back_end, rooms, meddler, prefix):
    rooms[1].save({"gold": 20, "pad": "a&b+é"})
    empty_page = json.dumps({"states": [], "next": f"{prefix}a"}).encode()
    for rule in (short_page, lambda _: Reply(200, {"server": "lastgood"}, empty_page), short_page):
        meddler.once(LIST, rule)
    assert back_end('list list::pad="a&b+é" list::gold>') == ["a=10,b=20,c=10", "b=20", "bad_request"]
    assert back_end("parts::/missing parts::/gold") == ["a=,b=,c=", "a=10,b=20,c=10"]
    assert "before you save it" in back_end("batch::0")[0]
    rooms[2].save({"gold": 30})
    assert back_end("close list") == ["conflict", "c=30"]


def test_batch_reports_each_failure_and_saves_the_other_rooms(back_end, rooms):
    assert back_end("batch::1 change:d list") == ["ok", "1", "a=10,b=10,c=10,d=1"]
    rooms[0].save({"gold": 20})
    roll_back(rooms[1])
    rooms[2].api.good("DELETE", rooms[2].path)
    assert back_end("batch::2 batch::3") == ["a=conflict,b=rolled back,c=not_found"] * 2
    assert back_end("list") == ["a=20,b=10,d=3"]


def first_row_fails(status: int, code: str):
    """Applies a batch, but reports an error for its first save."""

    def rule(request):
        first, *others = request.send().body["saved"]
        failure = {"space": first["space"], "status": status, "code": code, "detail": "injected"}
        return Reply(200, {"server": "lastgood"}, json.dumps({"failed": 1, "saved": [failure, *others]}).encode())

    return rule


def test_retried_batches_apply_each_save_once(back_end, rooms, meddler):
    back_end("list")
    faults = [
        ([lose_answer()], "ok"),
        ([first_row_fails(504, "unknown_outcome"), first_row_fails(429, "rate_limited")], "ok"),
        ([first_row_fails(412, "precondition_failed")], "ok"),
        ([lose_answer(), refuse(507, "storage_full")], "unknown"),
        ([lose_answer(), first_row_fails(507, "storage_full")], "a=unknown"),
        ([first_row_fails(504, "unknown_outcome"), refuse(507, "storage_full")], "a=unknown"),
    ]
    for lvc, (rules, expected) in enumerate(faults, start=2):
        for rule in rules:
            meddler.once(SAVE_MANY, rule)
        assert back_end(f"batch::{lvc}") == [expected]
        assert expected == "ok" or back_end(f"batch::{lvc}") == ["ok"]
        stored = rooms[0].load()
        assert (stored.body, stored.headers["x-lastgood-lvc"]) == ({"gold": lvc}, str(lvc))


@pytest.mark.slow
def test_requests_over_a_limit_are_refused(back_end_command, whole, prefix):
    with driven(back_end_command, prefix, whole.endpoints) as back_end:
        assert back_end("pad:a,b:600000 pad:a,b:1100000 pad:a,b:20000000 list") == ["too_large"] * 3 + ["ok"]
        assert back_end(" ".join(f"pad:{name}:3000000" for name in "abcdef")) == ["1"] * 6
        assert back_end("list batch::2 close")[1:] == ["too_large", "ok"]
        assert back_end(" ".join(f"pad:{number}:5000" for number in range(1000))) == ["1"] * 1000
        assert back_end("list batch::2 change:extra")[1:] == ["ok", "1"]
        listing, refusal = back_end("list batch::3")
        assert listing.count("=2") == 1000 and "1000 rooms, but got 1001" in refusal


def test_listings_batches_and_atomic_changes_work_in_a_fleet(back_end_command, fleet):
    names = "abcdefgh"
    prefix = f"fleet{Path(back_end_command[-1]).suffix}-"  # fixed, so that the rooms are always in both clusters
    for gold, cluster in enumerate(fleet):
        with driven(back_end_command, prefix, cluster.endpoints, **trusting(cluster, "write")) as back_end:
            back_end(" ".join(f"change:{name}" for name in names))
            assert back_end(f"list batch::{gold} list")[1:] == ["ok", ",".join(f"{name}={gold}" for name in names)]
            results = back_end(" ".join(f"change:{name},a" for name in names[1:]))
            assert {result.partition(",")[0] for result in results} == {str(gold + 1), "bad_request"}


@pytest.mark.slow
def test_listing_survives_a_failover_to_another_cluster(back_end_command, started):
    urls, names = [started(nodes=1).endpoints[0] for _ in "ab"], "abcdefghijkl"
    assert CliRunner().invoke(cli, ["fleet", "create", f"a={urls[0]}", f"b={urls[1]}"]).exit_code == 0
    with closing(Meddler(urls)) as meddler, driven(back_end_command, "room-", meddler.urls) as back_end:
        back_end(" ".join(f"change:{name}" for name in names))
        meddler.once(LIST, short_page)
        meddler.once(f"{LIST}.*after=", refuse(503, "no_leader"))
        assert back_end("list") == [",".join(f"{name}=1" for name in names)]


# ---------------------------------------------------------------- calls by name, and common mistakes


@pytest.fixture(params=TODAY, ids=client_id)
def scenario_command(request, built, rooms, meddler):
    """Returns the command that runs a scenario on a room with 10 coins."""
    return lambda scenario: [*built(request.param, "mistakes"), scenario, meddler.urls[0], rooms[0].name]


def scenarios_of(client: Path):
    return pytest.mark.parametrize("scenario_command", [client], indirect=True, ids=client_id)


def run_scenario(command: list) -> tuple[list[str], int]:
    """Returns the printed lines, and the number of warnings."""
    finished = subprocess.run(command, capture_output=True, text=True)
    assert finished.returncode == 0, finished.stderr
    return finished.stdout.splitlines(), finished.stderr.count("LastgoodWarning")


@pytest.mark.slow
def test_get_and_delete_are_one_request_each_and_accept_a_missing_room(scenario_command, meddler):
    lines, _ = run_scenario(scenario_command("by-name"))
    assert lines == ["10", "true", "missing", "false", "bad_request", "bad_request"]
    assert [request.method for request in meddler.requests] == ["GET", "DELETE"] * 2


@pytest.mark.slow
def test_retried_delete_spares_a_recreated_room(scenario_command, rooms, meddler):
    meddler.once(
        "^DELETE", lose_answer(lambda: rooms[0].api.good("PUT", f"{rooms[0].path}/state?create=true", {"gold": 5}))
    )
    lines, _ = run_scenario(scenario_command("by-name"))
    assert lines[:3] == ["10", "true", "5"]


@pytest.mark.slow
@scenarios_of(JAVASCRIPT)
def test_delete_without_a_name_sends_no_request(scenario_command, meddler):
    assert run_scenario(scenario_command("no-name")) == (["TypeError", "default"], 0)
    assert [request.method for request in meddler.requests] == ["GET"]


@scenarios_of(JAVASCRIPT)
def test_javascript_saves_a_value_exactly_or_not_at_all(scenario_command):
    assert run_scenario(scenario_command("changing-values")) == (["10", "true"], 0)


@scenarios_of(JAVASCRIPT)
def test_javascript_copies_a_default_that_has_no_equal_clone(scenario_command):
    assert run_scenario(scenario_command("defaults-with-classes")) == (["0"] * 3, 0)


@scenarios_of(JAVASCRIPT)
def test_javascript_copy_of_a_default_keeps_its_methods_and_shares_nothing(scenario_command):
    lines = ["1 1 1 0 Infinity"] * 2 + ["false"] * 2 + ["true"] * 3 + ["ok"]
    assert run_scenario(scenario_command("defaults-with-methods")) == (lines, 0)


@scenarios_of(JAVASCRIPT)
def test_javascript_copy_of_a_default_behaves_like_the_original_or_is_refused(scenario_command):
    lines = ["true", "true", "false", "1", "true", "true", "5"]
    assert run_scenario(scenario_command("defaults-with-hidden-behaviour")) == (lines, 0)


@pytest.mark.slow
@scenarios_of(GO)
def test_go_get_reports_a_rounded_number(scenario_command, rooms):
    rooms[0].save({"id": int(LONG[0])})
    assert run_scenario(scenario_command("rounded")) == (["rounded"], 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "lines"),
    [
        ("sequential", []),
        ("shared", ["ok", "conflict", "conflict", "11"]),
        ("concurrent", ["18"]),
        ("refresh", ["conflict"] * 4 + ["missing base", "conflict", "ok", "ok", "12"]),
        ("refresh-of-a-base", ["conflict", "conflict", "missing base"]),
        ("constants-in-a-reused-name", ["ok"] * 4 + ["2"]),
        ("retries-after-a-shared-base", ["conflict"] * 4),
        ("shared-base", ["conflict,conflict,ok", "conflict", "missing base"]),
        ("put", ["ok", "rolled back", "ok", "ok", "precondition_required true", "40"]),
        ("missing-room", ["ok", "conflict"]),
        ("listed", ["ok", "missing base", "11"]),
        ("constant", ["ok", "ok", "ok", "rolled back"]),
        ("unseen-rollback", ["rolled back true", "ok"]),
    ],
)
def test_state_is_saved_only_at_the_version_of_its_base(scenario_command, scenario, lines):
    assert run_scenario(scenario_command(scenario)) == (lines, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario_command", "scenario", "lines"),
    [
        (GO, "reducer", ["conflict true", "ok", "ok"]),
        (JAVASCRIPT, "race-for-an-empty-room", ["ok", "conflict", "conflict", "conflict", "missing base"]),
        (JAVASCRIPT, "listed-through-another-handle", ["missing base true", "missing base true", "ok"]),
        (JAVASCRIPT, "old-state-in-an-empty-room", ["rolled back false"] * 2 + ["missing base true", "ok"]),
        (JAVASCRIPT, "undefined-base", ["conflict true", "missing base true"]),
        (JAVASCRIPT, "number-after-a-rollback", ["rolled back true", "ok"]),
    ],
    indirect=["scenario_command"],
    ids=lambda value: client_id(value) if isinstance(value, Path) else None,
)
def test_refusal_gives_advice_that_works(scenario_command, scenario, lines):
    assert run_scenario(scenario_command(scenario)) == (lines, 0)


@pytest.mark.slow
@scenarios_of(GO)
def test_go_value_without_a_base_inherits_no_fields_of_a_listed_state(scenario_command):
    assert run_scenario(scenario_command("listed-with-undeclared-field")) == (["missing base", "ok", "map[gold:11]"], 0)


@pytest.mark.slow
@scenarios_of(GO)
def test_go_get_keeps_what_another_room_has_filled_in(scenario_command):
    assert run_scenario(scenario_command("overlay")) == (["{10 1}", "{10 0}"], 0)


@pytest.mark.slow
def test_equal_copy_counts_as_a_retry_only_after_an_unknown_outcome(scenario_command, rooms, meddler):
    lose_outcome(meddler)
    assert run_scenario(scenario_command("retry-of-a-copy")) == (["unknown", "ok", "conflict"], 0)
    assert rooms[0].load().headers["x-lastgood-lvc"] == "2"


@pytest.mark.slow
@pytest.mark.parametrize("is_rolled_back", [False, True], ids=["deleted", "rolled-back"])
def test_old_state_fills_a_recreated_room_unless_a_rollback_deleted_it(scenario_command, rooms, prefix, is_rolled_back):
    api, room = rooms[0].api, rooms[0]
    api.good("DELETE", room.path)
    api.good("POST", "/v1/snapshots", {"prefix": prefix, "label": f"{prefix}before"})
    api.good("PUT", f"{room.path}/state?create=true", {"gold": -1})
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(scenario_command("recreated"), **pipes) as process:
        assert process.stdout.readline() == "loaded\n"
        if is_rolled_back:
            api.good("POST", "/v1/rollbacks", {"prefix": prefix, "to": f"@{prefix}before"})
        else:
            api.good("DELETE", room.path)
        assert process.communicate()[0].splitlines() == ["rolled back", "rolled back" if is_rolled_back else "ok"]


@pytest.mark.slow
@scenarios_of(JAVASCRIPT)
def test_base_without_an_identity_is_compared_by_value(scenario_command):
    lines, _ = run_scenario(scenario_command("primitives"))
    assert lines == ["ok", "conflict", "missing base", "ok", "conflict", "TypeError", "2"]


@pytest.mark.parametrize("client", TODAY, ids=client_id)
@pytest.mark.parametrize("seed", slow_after(1, range(4)))
def test_random_programs_follow_the_two_rules(client, seed, built, room, whole):
    with driven(built(client, "programs"), room.name, whole.endpoints) as driver:
        outcomes = run_random_programs(driver, room.api, room.name, random.Random(seed), hides_fields=client == GO)
    assert outcomes == {"ok", "conflict", "rolled back", "missing base"}


@pytest.mark.slow
@scenarios_of(GO)
def test_go_keeps_the_undeclared_fields_of_a_state_with_an_initialized_interface(scenario_command):
    assert run_scenario(scenario_command("initialized-interface")) == (["ok", "ok", "5ns 7"], 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        "many-requests",
        "reused-addresses",
        "kinds-of-variables",
        "reload",
        "reload-of-an-initialized-map",
        "defaults-after-a-load",
        "single-decoding",
        "pointers-after-other-loads",
        "cost-of-top-level-field",
        "discarded-loads",
    ],
)
def test_go_client_recognizes_its_variables_without_keeping_them(built, scenario):
    assert run_scenario([*built(GO, "handles"), scenario]) == ([], 0)


@pytest.mark.slow
@scenarios_of(JAVASCRIPT)
def test_default_is_copied_unless_it_has_no_equal_copy(scenario_command):
    assert run_scenario(scenario_command("defaults")) == (["true"] * 3 + ["0", "ok", "conflict"], 0)


@pytest.mark.slow
@scenarios_of(JAVASCRIPT)
def test_sorting_the_states_of_an_atomic_change_cannot_swap_them(scenario_command):
    lines, _ = run_scenario(scenario_command("sort"))
    assert lines == ["TypeError", "11,1", "11,2", "2,11", "50,11", "11"]


@pytest.mark.slow
def test_block_cannot_write_after_its_guard_has_rolled_back(scenario_command, rooms):
    room = rooms[0]
    with subprocess.Popen(
        scenario_command("guard"), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout.readline() == "true\n"
        (update,) = room.api.good("GET", f"{room.path}/updates")
        room.api.good("POST", f"/v1/updates/{update['id']}/abort")
        process.stdin.close()
        assert process.stdout.read().splitlines() == ["rolled back"] * 7 + ["failed", "10", "true"]


@pytest.mark.slow
@scenarios_of(JAVASCRIPT)
def test_task_that_outlives_its_block_can_write_only_if_the_guard_succeeded(scenario_command):
    assert run_scenario(scenario_command("outliving-task")) == (["failed guard", "true"], 1)


@pytest.mark.slow
@scenarios_of(JAVASCRIPT)
def test_task_of_a_failed_guard_never_writes_again_and_warns_once(scenario_command):
    assert run_scenario(scenario_command("autosave")) == (["failed guard"] * 11 + ["10"], 1)


@pytest.mark.slow
@scenarios_of(JAVASCRIPT)
def test_mock_agent_receives_the_request_body_as_text(scenario_command):
    assert run_scenario(scenario_command("mock-agent")) == (['{"gold":20}'], 0)


@pytest.mark.slow
@scenarios_of(JAVASCRIPT)
def test_map_or_set_with_entries_is_refused(scenario_command):
    lines, _ = run_scenario(scenario_command("collections"))
    assert lines == [
        'TypeError the Set at "teams/1/tags"',
        'TypeError the Map at "players"',
        "TypeError the Set at the root of the state",
        'TypeError the Map at "players"',
        "10",
        "ok",
    ]
