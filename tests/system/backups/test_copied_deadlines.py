"""No copy makes a session permanent, and none expires a document whose deadline was removed."""

import json
import re
import shlex
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest

import lastgood
import lastgood.sync
from lastgood_server.tools.backups import make, packing
from lastgood_server.tools.backups.cut import RunSnapshotter
from lastgood_server.tools.cli.states import state_import
from lastgood_server.tools.streams import deadlines, incoming, sinks
from tests.compat.releases import LAST, environ_of
from tests.system.conftest import create_cluster
from tests.system.users import User
from tests.unit.tools.backups.bucket_server import KEY_ID, SECRET, serving
from tests.waiting import until

pytestmark = pytest.mark.cluster
NUMBERS = count()
HOUR = timedelta(hours=1)
slow = pytest.mark.slow


@pytest.fixture
def store(user):
    with lastgood.sync.connect(user.endpoints, timeout_s=60) as store:
        yield store


@pytest.fixture
def bucket(monkeypatch):
    with serving() as server:
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        yield


@pytest.fixture
def user(running, tmp_path):
    return User(running, tmp_path)


class Site:
    """A session and a permanent profile under a prefix of their own, and one way to copy them."""

    def __init__(self, user, store, way):
        self.user, self.store, self.way = user, store, way
        self.prefix = f"site{next(NUMBERS)}:"
        self.session, self.profile = self.names = [self.prefix + "session", self.prefix + "profile"]
        store.put(self.session, {"user": "ann"}, ttl=2 * HOUR)
        store.put(self.profile, {"name": "ann"})

    def copy(self):
        if self.way == "export":
            (self.user.folder / "export").write_text(self.user.run("state", "list", "--prefix", self.prefix, "--json"))
        elif self.way == "stream":
            for name in self.names:
                self.user.run("send", name, name)
            (self.user.folder / "streams").write_bytes(
                b"".join((self.user.folder / n).read_bytes() for n in self.names)
            )
        else:
            self.user.run("backup", "run", "repo", "--prefix", self.prefix)

    @property
    def restore_command(self):
        commands = {"export": ("state", "import", "export"), "stream": ("receive", "streams")}
        return commands.get(self.way, ("backup", "restore", "repo", "--all", "--prefix", self.prefix))

    def restore(self, *options, code=0):
        return self.user.run(*self.restore_command, *options, code=code)

    def lose(self):
        for name in self.names:
            self.store.space(name).delete()

    def hours_left(self):
        """Returns the rounded TTL of each existing space, by the end of its name."""
        now = datetime.now(UTC)
        return {
            info.name.removeprefix(self.prefix): info.expires
            and round((datetime.fromisoformat(info.expires) - now) / HOUR)
            for info in self.store.spaces(self.prefix)
        }


@pytest.fixture(params=["packed", "standalone", "stream", "export"])
def site(request, user, store, monkeypatch):
    monkeypatch.setattr(packing, "PACKING_THRESHOLD_SPACES", 1 if request.param == "packed" else 1_000)
    return Site(user, store, request.param)


def only(*ways):
    return pytest.mark.parametrize("site", ways, indirect=True)


def advance_clock(monkeypatch, delay):
    """Makes the restoring commands see a later time on the cluster's clock."""
    remaining_ttl = deadlines.remaining_ttl
    for module in (deadlines, state_import):
        monkeypatch.setattr(module, "remaining_ttl", lambda expires, now: remaining_ttl(expires, now + delay))


def test_copy_restores_the_remaining_time_and_skips_an_expired_space(site, monkeypatch):
    site.copy()
    site.lose()
    with monkeypatch.context() as patched:
        advance_clock(patched, 3 * HOUR)
        output = site.restore()
    assert "expired" in output and "--ttl" in output
    assert site.hours_left() == {"profile": None}
    advance_clock(monkeypatch, HOUR)
    site.restore()
    assert site.hours_left() == {"profile": None, "session": 1}
    assert site.store.get(site.session) == {"user": "ann"}
    assert list(site.store.spaces(".receive-")) == []


@pytest.mark.parametrize("changes_content", [False, pytest.param(True, marks=slow)])
def test_only_replace_changes_the_deadline_of_an_existing_space(site, changes_content):
    site.copy()
    for name, ttl in ((site.session, None), (site.profile, 5 * HOUR)):
        if changes_content:
            site.store.put(name, {}, ttl=ttl)
        else:
            site.store.expire(name, ttl)
    is_refused = site.way == "stream" or (changes_content and site.way != "export")
    assert "--replace" in site.restore(code=int(is_refused))
    assert site.hours_left() == {"profile": 5, "session": None}
    site.restore("--replace")
    assert site.hours_left() == {"profile": None, "session": 2}
    assert site.store.get(site.profile) == {"name": "ann"}


@slow
def test_replace_does_not_apply_an_expired_copy(site, monkeypatch):
    site.copy()
    site.store.expire(site.session, None)
    advance_clock(monkeypatch, 3 * HOUR)
    assert "expired" in site.restore("--replace")
    assert site.hours_left() == {"profile": None, "session": None}


@slow
@pytest.mark.parametrize(("ttl", "hours"), [("4h", 4), ("never", None)])
def test_ttl_option_revives_an_expired_copy(site, monkeypatch, ttl, hours):
    site.copy()
    site.lose()
    advance_clock(monkeypatch, 3 * HOUR)
    output = site.restore("--ttl", ttl)
    is_selected_singly = site.way == "stream"
    assert site.hours_left() == {"profile": hours if is_selected_singly else None, "session": hours}
    assert ("--ttl does not apply" in output) == (hours is not None and not is_selected_singly)


@only("packed", pytest.param("standalone", marks=slow))
def test_backup_follows_a_deadline_that_changes_without_a_version(site):
    site.copy()
    for hours in (3, 6, None):
        site.store.expire(site.profile, hours and hours * HOUR)
        site.copy()
        site.user.run("backup", "restore", "repo", site.profile, "--space", f"{site.prefix}copy-{hours}")
    assert site.hours_left() == {"copy-3": 3, "copy-6": 6, "copy-None": None, "profile": None, "session": 2}
    assert len(site.user.json("backup", "list", "repo", site.session)) == 1
    site.user.run("backup", "verify", "repo")


@slow
@only("packed", "standalone")
@pytest.mark.parametrize("has_earlier_backup", [False, True])
def test_deadline_that_a_save_removes_before_the_cut_is_not_stored(site, monkeypatch, has_earlier_backup):
    if has_earlier_backup:
        site.copy()
    cut = RunSnapshotter.cut

    async def save_then_cut(snapshotter, spaces):
        site.store.put(site.session, {"ordered": True}, ttl=None)
        return await cut(snapshotter, spaces)

    monkeypatch.setattr(RunSnapshotter, "cut", save_then_cut)
    site.copy()
    site.lose()
    site.restore()
    assert site.hours_left() == {"profile": None, "session": None}


@slow
@only("packed", "standalone")
def test_interrupted_backup_is_not_reused_with_an_old_deadline(site, monkeypatch):
    async def fail(*_, **__):
        raise lastgood.Unavailable("interrupted")

    with monkeypatch.context() as patched:
        patched.setattr("lastgood_server.tools.backups.repository.Repository.commit", fail)
        patched.setattr("lastgood_server.tools.backups.runs.put_run", fail)
        site.user.run("backup", "run", "repo", "--prefix", site.prefix, code=3)
    site.store.expire(site.session, None)
    site.store.expire(site.profile, 5 * HOUR)
    site.copy()
    site.user.run("backup", "verify", "repo")
    site.lose()
    site.restore()
    assert site.hours_left() == {"profile": 5, "session": None}


@slow
@only("packed", "standalone")
@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("step", [(RunSnapshotter, "cut"), (packing.SmallSpacePacker, "save"), (make, "put_tables")])
def test_space_that_expires_during_a_backup_is_no_error(site, monkeypatch, is_named, step):
    original = getattr(*step)

    async def expire_first(*args, **options):
        site.store.expire(site.session, "1ms")
        until(lambda: "session" not in site.hours_left(), "the session has not expired")
        return await original(*args, **options)

    monkeypatch.setattr(*step, expire_first)
    site.user.run("backup", "run", "repo", *(site.names if is_named else ["--prefix", site.prefix]))
    site.user.run("backup", "verify", "repo")
    assert len(site.user.json("backup", "list", "repo", site.profile)) == 1


@slow
@only("packed", "standalone", "export")
def test_busy_session_store_is_copied_and_restored(site):
    stopped = threading.Event()

    def log_in():
        with lastgood.sync.connect(site.user.endpoints, timeout_s=60) as store:
            for number in count():
                store.put(f"{site.prefix}login-{number % 60}", {"visit": number}, ttl=0.01 * (1 + number % 97))
                if stopped.wait(0.01):
                    return

    with ThreadPoolExecutor(1) as pool:
        logins = pool.submit(log_in)
        try:
            for _ in range(4):
                site.copy()
        finally:
            stopped.set()
        logins.result()
    site.lose()
    site.restore("--replace")
    until(lambda: site.hours_left() == {"profile": None, "session": 2}, "a login has become permanent")


@slow
@only("standalone", "stream")
def test_interrupted_replacement_is_completed_by_the_same_command(site, monkeypatch):
    site.copy()
    site.store.put(site.session, {"user": "bob"}, ttl=None)

    async def fail(*_, **__):
        raise lastgood.Unavailable("interrupted")

    with monkeypatch.context() as patched:
        patched.setattr(incoming, "replace_deadline", fail)
        site.restore("--replace", code=3)
    site.restore("--replace")
    assert site.hours_left() == {"profile": None, "session": 2}
    assert site.store.get(site.session) == {"user": "ann"}


@slow
@only("packed", "stream")
def test_target_that_expires_during_its_replacement_is_created_again(site, monkeypatch):
    site.copy()
    site.store.put(site.session, {"user": "bob"}, ttl=HOUR)
    replace_deadline = incoming.replace_deadline

    async def expire_first(*args, **options):
        site.store.expire(site.session, "1ms")
        until(lambda: "session" not in site.hours_left(), "the session has not expired")
        await replace_deadline(*args, **options)

    monkeypatch.setattr(incoming, "replace_deadline", expire_first)
    site.restore("--replace")
    assert site.hours_left() == {"profile": None, "session": 2}


@slow
@only("packed", "stream")
def test_pinned_space_is_not_replaced_by_a_session(site):
    site.copy()
    site.store.put(site.session, {"user": "bob"}, ttl=None)
    space = site.store.space(site.session)
    space.pin(space.snapshot(), "audit")
    assert "--ttl never" in site.restore("--replace", code=1)
    assert site.store.get(site.session) == {"user": "bob"}
    site.restore("--replace", "--ttl", "never")
    assert site.store.get(site.session) == {"user": "ann"}


@slow
@only("stream")
def test_incremental_stream_brings_its_deadline(site):
    space = site.store.space(site.session)
    space.snapshot(label="base")
    destination = ("--to", ",".join(site.user.endpoints), "--to-space", site.prefix + "replica")
    site.user.run("send", f"{site.session}@base", *destination)
    assert site.hours_left()["replica"] == 2
    for hours in (None, 5):
        site.store.expire(site.session, hours and hours * HOUR)
        assert "--replace" in site.user.run("send", site.session, *destination)
        site.user.run("send", site.session, "--from", "@base", *destination)
        assert site.hours_left()["replica"] == hours


@slow
@only("stream")
@pytest.mark.parametrize("target", ["file", "directory/", "s3://bucket/stream"])
@pytest.mark.parametrize("hours", [None, 5])
def test_resumed_stream_has_the_current_deadline(site, bucket, monkeypatch, target, hours):
    site.store.space(site.session).snapshot(label="sent")
    command = ("send", f"{site.session}@sent", target)
    with monkeypatch.context() as patched:

        def fail(_):
            raise lastgood.Unavailable("interrupted")

        patched.setattr(sinks, "prepare_for_replacement", fail)
        first = site.user.invoke(*command)
    assert first.exit_code == (3 if target == "file" else 0)
    site.store.expire(site.session, hours and hours * HOUR)
    assert site.user.json(*command)["there_before"] == int(target == "file" and hours is not None)
    site.user.run("receive", target, "--space", site.prefix + "copy")
    assert site.hours_left()["copy"] == hours


@slow
@only("export")
def test_import_of_other_documents_changes_deadlines_only_with_ttl(site):
    document = json.dumps({"id": "session", "expires": "2020-01-01T00:00:00Z"})
    command = ("state", "import", "-", "--key", "id", "--prefix", site.prefix, "--replace")
    assert "has a deadline" in site.user.run(*command, given=document, code=1)
    assert site.hours_left()["session"] == 2
    site.user.run(*command, "--ttl", "5h", given=document)
    assert site.hours_left()["session"] == 5


@slow
@only("export")
def test_exports_of_large_past_and_partial_states_have_deadlines(site):
    site.store.put(site.session, {"text": "x" * (5 << 20)}, ttl=2 * HOUR)
    site.store.snapshot_many(prefix=site.prefix, label="then")
    exports = {
        "large": ([], []),
        "past": (["--at", "@then"], []),
        "partial": (["text"], ["--key", "space", "--value", "state"]),
    }
    for kind, (list_options, import_options) in exports.items():
        export = site.user.run("state", "list", "--prefix", site.session, "--json", *list_options)
        site.user.run("state", "import", "-", "--prefix", f"{site.prefix}{kind}:", *import_options, given=export)
        assert site.hours_left()[f"{kind}:{site.session}"] == 2


@pytest.fixture(scope="module")
def older_cluster(request, tmp_path_factory):
    with create_cluster(request, tmp_path_factory.mktemp("older"), settings={"level_max": 13}).up() as cluster:
        yield cluster


@slow
def test_cluster_without_deadlines_is_refused_before_any_change(site, older_cluster):
    site.copy()
    older_user = User(older_cluster, site.user.folder)
    assert "needs feature level 14" in older_user.run(*site.restore_command, code=1)
    assert older_user.names().isdisjoint(site.names)
    older_user.run(*site.restore_command, "--ttl", "never")
    assert older_user.names().issuperset(site.names)


@slow
def test_latest_release_refuses_only_copies_with_deadlines(site):
    released_user = User(site.user, site.user.folder, **environ_of(LAST))

    def restore_with_release():
        process = released_user.start(*site.restore_command, stderr=subprocess.STDOUT)
        output = process.communicate(timeout=120)[0].decode()
        assert "Traceback" not in output, output
        return process.returncode

    site.copy()
    site.store.space(site.session).delete()
    assert restore_with_release() != 0
    assert "session" not in site.hours_left()
    shutil.rmtree(site.user.folder / "repo", ignore_errors=True)
    site.store.put(site.session, {"user": "bob"})
    site.copy()
    site.lose()
    assert restore_with_release() == 0
    assert site.hours_left() == {"profile": None, "session": None}


def send_chain(site, final_ttl, *, changes_content=True):
    """Writes the session to the file `base`, a later increment to `increment`, and both to `chain`."""
    site.store.space(site.session).snapshot(label="base")
    site.user.run("send", f"{site.session}@base", "base")
    if changes_content:
        site.store.put(site.session, {"final": True}, ttl=final_ttl)
    else:
        site.store.expire(site.session, final_ttl)
    site.user.run("send", site.session, "increment", "--from", "@base")
    folder = site.user.folder
    (folder / "chain").write_bytes((folder / "base").read_bytes() + (folder / "increment").read_bytes())
    site.lose()


@slow
@only("stream")
@pytest.mark.parametrize(
    ("final_ttl", "options", "hours_left"),
    [
        (None, [], {"session": None}),
        (None, ["--ttl", "1d"], {"session": None}),
        (5 * HOUR, [], {"session": 2}),
        (HOUR, [], {}),
    ],
)
def test_chain_with_an_expired_base_is_judged_by_its_last_stream(site, monkeypatch, final_ttl, options, hours_left):
    send_chain(site, final_ttl)
    advance_clock(monkeypatch, 3 * HOUR)
    assert ("skipped" in site.user.run("receive", "chain", *options)) == (not hours_left)
    assert site.hours_left() == hours_left
    assert not hours_left or site.store.get(site.session) == {"final": True}
    assert list(site.store.spaces(".receive-")) == []


@slow
@only("stream")
def test_increment_for_a_missing_replica_advises_a_full_copy(site, monkeypatch):
    site.store.space(site.session).snapshot(label="base")
    command = ("send", site.session, "--to", ",".join(site.user.endpoints), "--to-space", site.prefix + "replica")

    async def find_nothing(*_):  # the source is in the same cluster here, and would serve as the base
        raise incoming.BaseSnapshotNotFound("no base")

    monkeypatch.setattr(incoming, "find_base", find_nothing)
    assert "omit --from" in site.user.run(*command, "--from", "@base", code=1)
    site.user.run(*command)
    assert site.hours_left()["replica"] == 2


@slow
@only("stream")
@pytest.mark.parametrize("changes_content", [False, True])
def test_repeated_increment_does_not_bring_back_a_removed_deadline(site, changes_content):
    send_chain(site, 2 * HOUR, changes_content=changes_content)
    site.user.run("receive", "chain")
    site.store.expire(site.session, None)
    assert "--replace" in site.user.run("receive", "increment", code=int(not changes_content))
    assert site.hours_left() == {"session": None}


@slow
@only("stream")
def test_interrupted_increment_is_completed_by_the_same_command(site, monkeypatch):
    send_chain(site, HOUR)
    site.user.run("receive", "base")

    async def fail(*_, **__):
        raise lastgood.Unavailable("interrupted")

    with monkeypatch.context() as patched:
        patched.setattr(incoming, "replace_deadline", fail)
        site.user.run("receive", "increment", code=3)
    site.user.run("receive", "increment")
    assert site.hours_left() == {"session": 1}


@slow
@only("export")
def test_permanent_row_of_an_export_stays_permanent_with_a_key(site):
    site.copy()
    site.store.expire(site.profile, HOUR)
    site.restore("--key", "space", "--value", "state", "--prefix", site.prefix + "copy-", "--ttl", "5h")
    assert site.hours_left()[f"copy-{site.profile}"] is None
    site.restore("--key", "space", "--value", "state", "--replace")
    assert site.hours_left()["profile"] is None


@slow
@pytest.mark.parametrize(("hours", "changes_content"), [(None, True), (5, False)])
def test_replacement_prints_the_command_that_undoes_its_deadline(site, hours, changes_content):
    site.copy()
    if changes_content:
        site.store.put(site.session, {"final": True}, ttl=None)
    site.store.expire(site.session, hours and hours * HOUR)
    (command,) = re.findall(r"lastgood (expire \S+ \w+)", site.restore("--replace"))
    site.user.run(*command.split())
    assert site.hours_left() == {"profile": None, "session": hours}


@slow
@only("stream")
@pytest.mark.parametrize(("base_ttl", "later_hours"), [(None, None), (2 * HOUR, 720)])
def test_increment_without_changes_sets_its_deadline_only_once(site, base_ttl, later_hours):
    site.store.expire(site.session, base_ttl)
    send_chain(site, HOUR, changes_content=False)
    site.user.run("receive", "chain")
    assert site.hours_left() == {"session": 1}
    site.user.run("receive", "increment")
    site.store.expire(site.session, later_hours and later_hours * HOUR)
    for file in ("increment", "chain"):
        assert "add --replace" in site.user.run("receive", file, code=1)
        assert site.hours_left() == {"session": later_hours}
    site.user.run("receive", "increment", "--replace")
    assert site.hours_left() == {"session": 1}


@slow
@only("stream")
@pytest.mark.parametrize("has_existed", [False, True])
def test_permanent_base_does_not_silently_outlive_an_expired_increment(site, monkeypatch, has_existed):
    site.store.expire(site.session, None)
    send_chain(site, HOUR)
    if has_existed:
        site.user.run("receive", "base")
    advance_clock(monkeypatch, 3 * HOUR)
    output = site.user.run("receive", "chain")
    if has_existed:
        assert site.hours_left() == {"session": None}
        assert "remains, without a deadline" in output
        (command,) = re.findall(r"lastgood (expire \S+ \w+)", output)
        site.user.run(*command.split())
    until(lambda: site.hours_left() == {}, "the base has outlived its chain")


@slow
@only("export")
@pytest.mark.parametrize("options", [[], ["--ttl", "5h"]])
def test_import_prints_the_command_that_restores_a_removed_deadline(site, options):
    site.copy()
    site.store.expire(site.profile, HOUR)
    (command,) = re.findall(rf"lastgood (expire {site.profile} \w+)", site.restore("--replace", *options))
    site.user.run(*command.split())
    assert site.hours_left()["profile"] == 1


@slow
@only("stream")
def test_command_that_restores_a_deadline_names_the_destination_cluster(site):
    endpoints = ",".join(site.user.endpoints)
    output = site.user.run("send", site.profile, "--to", endpoints, "--to-space", site.session, "--replace")
    (command,) = re.findall(r"lastgood (expire .*)", output)
    assert shlex.split(command)[3:] == ["--endpoints", endpoints]
    site.user.run(*shlex.split(command))
    assert site.hours_left()["session"] == 2
