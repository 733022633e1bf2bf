"""Commands that users of other tools guess either run the intended command, or print it and run nothing."""

import json
import re
import shlex

import click
import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner, _NamedTextIOWrapper

from lastgood_server.node.log.levels import RELEASE
from lastgood_server.tools.cli.guesses import _SUGGESTIONS, _SUGGESTIONS_BY_WORDS
from lastgood_server.tools.cli.main import cli

# Each guess is followed by the command that it is equivalent to.
WORKING_GUESSES = [
    # etcdctl
    ("get cave", "state show cave"),
    ("del cave", "space delete cave"),
    ("member list", "members list"),
    ("member remove n3", "members remove n3"),
    ("cluster status", "status"),
    ("endpoint health", "status --check"),
    ("snapshot status cave good", "snapshot show cave good"),
    ("move-leader n2", "leader move n2"),
    ("leader", "leader show"),
    ("leader --json", "leader show --json"),
    ("get cave -w json", "get cave --json"),
    ("member list --write-out=json", "members list --json"),
    # consul
    ("kv set motd hello", "kv put motd hello"),
    ("kv rm motd", "kv delete motd"),
    ("kv ls route/", "kv list route/"),
    ("members", "members list"),
    ("info", "status"),
    # redis-cli
    ("""set cave '{"gold": 1}'""", """put cave '{"gold": 1}'"""),
    ("GET cave gold", "state show cave gold"),
    ("PING", "status --check"),
    # kubectl
    ("logs cave", "log cave"),
    ("get -o json cave", "get cave --json"),
    ("status -ojson", "status --json"),
    ("edit cave", "state edit cave"),
    ("nodes", "members list"),
    ("node ls", "members list"),
    ("delete cave", "space delete cave"),
    ("spaces get cave", "space show cave"),
    ("token create --role read --name ann", "token new --role read --name ann"),
    # git
    ("show cave@good", "state show cave@good"),
    ("diff cave good", "state diff cave good"),
    ("rm cave", "space delete cave"),
    ("changes", "changed"),
    ("changed --author ann", "changed --by ann"),
    ("log cave --max-count=5", "log cave --limit 5"),
    # aws s3
    ("ls room-", "list room-"),
    ("cat cave", "state show cave"),
    ("snapshots ls cave", "snapshot list cave"),
    ("snapshot rm cave good", "snapshot delete cave @good"),
    ("backup create s3://bucket/backups cave", "backup run s3://bucket/backups cave"),
    ("backups ls s3://bucket/backups", "backup list s3://bucket/backups"),
    # by analogy with other commands
    ("snapshots --json", "snapshot list --json"),
    ("snapshots cave", "snapshot list cave"),
    ("snapshots cave --output json", "snapshot list cave --json"),
    ("snapshots take cave", "snapshot create cave"),
    ("backups /srv/backups", "backup list /srv/backups"),
    ("undelete cave", "space restore cave"),
    ("up -d", "up --detach"),
    ("state get cave", "state show cave"),
    ("state put cave 17", "put cave 17"),
    ("state rm cave", "space delete cave"),
    ("get ls rm", "state show ls rm"),
    ("certs new", "certs make new"),
    # These only look like guesses.
    ("read cave -o json", "read cave --output=json"),
    ("rollback cave good --reason -ojson", "rollback cave good --reason=-ojson"),
    ("kv put flags -ojson", "kv put -- flags -ojson"),
    ("changed --by --author", "changed --by=--author"),
]

# Each guess is followed by a command or an option that its error must show.
ANSWERED_GUESSES = [
    # etcdctl
    ("snapshot save backup.db", "lastgood backup create FOLDER --prefix ''"),
    ("get --prefix room-", "lastgood list PREFIX"),
    ("list --prefix room- --keys-only", "lastgood space list --prefix PREFIX"),
    ("get cave --rev 4", "--at version:N"),
    ("get cave -w yaml", "--json"),
    ("--endpoints db1:7801 get cave", "lastgood get cave --endpoints db1:7801"),
    # consul
    ("agent -dev", "lastgood up --detach"),
    ("operator raft list-peers", "lastgood members list"),
    ("kv export route/", "lastgood kv list route/ --json"),
    # redis-cli
    ("keys 'room-*'", "lastgood list 'room-*'"),
    ("hget cave gold", "lastgood get cave"),
    ("hset cave gold 5", "lastgood state edit cave"),
    ("set cave gold 5", "lastgood state edit cave"),
    ("del cave hall", "lastgood delete SPACE"),
    ("del cave gold", "lastgood state edit SPACE"),
    ("monitor", "lastgood watch"),
    ("bgsave", "lastgood snapshot create SPACE --label LABEL"),
    ("shutdown", "lastgood down"),
    # kubectl
    ("describe cave", "lastgood space show cave"),
    ("describe space cave", "lastgood space show cave"),
    ("create snapshot cave", "lastgood snapshot create cave"),
    ("delete snapshot cave 1", "lastgood snapshot delete cave 1"),
    ("rollout undo cave", "lastgood rollback SPACE --to MOMENT --dry-run"),
    ("nodes drain n1", "lastgood members list"),
    # git
    ("log", "lastgood changed"),
    ("log cave -n 5", "--limit N"),
    ("history cave", "lastgood log cave"),
    ("blame cave gold", "lastgood log cave gold"),
    ("status cave", "lastgood space show cave"),
    ("tag cave good", "lastgood snapshot create cave --label good"),
    ("revert cave good", "lastgood rollback cave --to good --dry-run"),
    ("restore cave", "lastgood space restore cave"),
    ("changed --user ann", "--by PROGRAM"),
    # aws s3
    ("cp cave hall", "lastgood space create NEW_SPACE --from cave"),
    ("sync /srv/backups", "lastgood backup create /srv/backups --prefix ''"),
    ("rm room- --recursive", "--prefix PREFIX"),
    ("ls --recursive", "--prefix PREFIX"),
    # by analogy with other commands
    ("snapshot cave", "lastgood snapshot create cave --label LABEL"),
    ("snapshots save cave", "lastgood snapshot create SPACE --label LABEL"),
    ("snapshot lsit", "Did you mean 'list'?"),
    ("snapshot restore --prefix room- good", "lastgood rollback --prefix PREFIX --to LABEL --dry-run"),
    ("snapshot restore @good", "is not of the form SPACE"),
    ("backup /srv/backups", "lastgood backup create /srv/backups --prefix ''"),
    ("backup cave", "lastgood backup create FOLDER --prefix ''"),
    ("restore /srv/backups", "lastgood backup restore FOLDER SPACE"),
    ("diff cave --from good", "lastgood diff room-17 good"),
    ("rollback cave --to good --dryrun", "Did you mean '--dry-run'?"),
    ("send cave --at 14:05", "Write SPACE@MOMENT"),
    ("token list", "Use one of: new."),
    ("flushall", "lastgood help --all"),
    ("changed room-", "lastgood changed --prefix room-"),
    ("export cave", "lastgood get cave > FILE.json"),
    ("""state set cave '{"gold": 1}'""", "lastgood put cave"),
    ("partition n1", "lastgood chaos partition n1"),
    ("releases list shop", "No such command 'releases'"),
]


@pytest.fixture
def invocations(monkeypatch):
    """Records the function and the parameters of each command instead of running it."""
    recorded = []

    def record(command, context):
        if not isinstance(command, click.Group):
            recorded.append((command.callback, context.params))

    monkeypatch.setattr(click.Command, "invoke", record)
    return recorded


def invoke(command_line):
    return CliRunner().invoke(cli, shlex.split(command_line), prog_name="lastgood")


@pytest.mark.parametrize(("guess", "command"), WORKING_GUESSES)
def test_guess_runs_the_intended_command(invocations, guess, command):
    assert (invoke(guess).exit_code, invoke(command).exit_code) == (0, 0)
    guessed, intended = invocations
    assert guessed == intended


@pytest.mark.parametrize(("guess", "suggestion"), ANSWERED_GUESSES)
def test_guess_prints_the_intended_command_and_runs_nothing(invocations, guess, suggestion):
    result = invoke(guess)
    assert (result.exit_code, result.stdout, invocations) == (2, "", [])
    assert suggestion in result.stderr


@pytest.mark.parametrize("template", sorted({command for commands in _SUGGESTIONS.values() for command in commands}))
def test_suggested_command_is_valid(invocations, template):
    command_line = re.sub(r"[{}\[\]]", "", template.partition(" > ")[0])
    result = invoke(re.sub(r"FILE\S*", shlex.quote(__file__), command_line).replace("SCENARIO", "partition-leader"))
    assert result.exit_code == 0, result.stderr


def test_words_after_a_double_dash_are_not_read_as_options(invocations):
    assert invoke("list -- -o json").exit_code == 0
    [(_, parameters)] = invocations
    assert not parameters["as_json"]


def test_version_command_prints_the_release():
    assert invoke("version").stdout == invoke("--version").stdout
    assert json.loads(invoke("version -o json").stdout) == {"version": RELEASE}


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: True)


def listed_commands(help_text):
    return re.findall(r"^(?:  |[A-Za-z ]{10} )([a-z][a-z-]*)  +[A-Z]", help_text, re.M)


def test_help_fits_on_a_terminal_and_full_help_begins_with_the_same_commands(terminal):
    short_help = invoke("--help").stdout
    lines = short_help.splitlines()
    assert len(lines) < 24 and max(map(len, lines)) <= 80  # the prompt needs one line
    assert invoke("help").stdout == short_help
    everyday_commands = listed_commands(short_help)
    all_commands = listed_commands(invoke("help --all").stdout)
    assert all_commands == cli.list_commands(click.Context(cli))
    assert len(everyday_commands) == 16 and all_commands[:16] == everyday_commands


def test_piped_help_lists_all_commands():
    assert listed_commands(invoke("--help").stdout) == cli.list_commands(click.Context(cli))


def test_plural_still_offers_the_commands_of_its_group():
    completions = ShellComplete(cli, {}, "lastgood", "_LASTGOOD_COMPLETE").get_completions(["members"], "re")
    assert [completion.value for completion in completions] == ["remove"]
    assert "remove" in invoke("members --help").stdout


def test_help_command_shows_the_help_of_a_command():
    assert invoke("help snapshots ls").stdout == invoke("snapshot list --help").stdout
    assert invoke("help delete -- cave").stdout == invoke("delete --help").stdout
    assert invoke("help nonsense").exit_code == 2


PLACEHOLDER_VALUES = {"SCENARIO": "partition-leader", "FILE": __file__, "FILE.json": __file__, "FILE.jsonl": __file__}


@pytest.mark.parametrize("words", ["", "status", "cave good", "cave@good gold=5", "'two words' 'two words'", "a/b 1"])
def test_every_suggestion_parses_whatever_words_follow_the_guess(invocations, words):
    for guess in _SUGGESTIONS_BY_WORDS:
        _, _, suggestions = invoke(f"{' '.join(guess)} {words}").stderr.partition("Did you mean:")
        for command_line in re.findall(r"^  lastgood (.*?)(?: > .*)?$", suggestions, re.MULTILINE):
            arguments = [PLACEHOLDER_VALUES.get(word, word.strip("[]")) for word in shlex.split(command_line)]
            result = invoke(shlex.join(arguments))
            assert result.exit_code == 0, (guess, command_line, result.stderr)


def test_stopping_one_node_gets_no_hint_that_stops_all(invocations):
    result = invoke("stop n1")
    assert result.exit_code == 2 and "lastgood down" not in result.stderr


@pytest.mark.parametrize("source", ["gold=5", "gold:5", "players/ann=5", "gold", "@missing.json"])
def test_invalid_argument_of_put_suggests_no_other_put(source):
    result = invoke(f"put cave {source} --endpoints 127.0.0.1:1")
    assert result.exit_code == 2 and "lastgood put cave" not in result.stderr
