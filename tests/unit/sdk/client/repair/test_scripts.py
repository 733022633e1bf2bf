"""A script that fails in any way ends the repair with the reason, and does not outlive it."""

import json
import os

import pytest

from lastgood import Leave, RepairFailed
from lastgood.client.repair.script_runners import script_runner
from tests.waiting import eventually

LINE = [b'{"space":"a",', b'"now":1}']


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("exit 3", "a: the script has ended with status 3"),
        ("read line; echo debug", "printed 'debug', not a line of JSON"),
        ("""read line; echo '{"space":"b","now":1}'""", "is for 'b'"),
        ("""read line; echo '{"now":1}'""", 'has no "space"'),
        ("""read line; echo '{"space":"a","now":null}'""", 'neither "now" nor "leave"'),
        ("""read line; printf '%s\\n%s\\n' "$line" "$line" | cat""", "a second line"),
    ],
)
async def test_invalid_response_stops_the_repair(command, why):
    with pytest.raises(RepairFailed, match=why):
        async with script_runner(command, response_timeout_s=60) as script:
            await script("a", LINE)


async def test_unresponsive_script_is_killed_with_its_children(tmp_path):
    pid_file = tmp_path / "pid"
    with pytest.raises(RepairFailed, match=r"did not respond.*flush"):
        async with script_runner(f"sleep 600 & echo $! > {pid_file}; wait", response_timeout_s=0.1) as script:
            await eventually(lambda: pid_file.exists() and pid_file.read_text().strip())
            await script("a", LINE)

    def has_ended():
        try:
            with open(f"/proc/{int(pid_file.read_text())}/stat") as stat:
                return stat.read().rpartition(")")[2].split()[0] == "Z"
        except FileNotFoundError, ProcessLookupError:
            return True

    await eventually(has_ended)


async def test_bom_crlf_and_unterminated_leave_response_are_accepted():
    first = r"""printf '\357\273\277{"space":"a","now":2,"leave":null}\r\n\r\n'"""
    async with script_runner(
        f"""read a; {first}; read b; printf '{{"space":"a","leave":"why"}}'""", response_timeout_s=60
    ) as script:
        assert (await script("a", LINE)).now == b"2"
        with pytest.raises(Leave, match="why"):
            await script("a", LINE)


async def test_script_may_respond_while_a_long_line_is_being_sent():
    text = os.urandom(1 << 20).hex() + "\u2028"
    async with script_runner("cat", response_timeout_s=60) as script:
        now = (await script("a", [b'{"space":"a","now":"', text.encode(), b'"}'])).now
    assert now.isascii()
    assert json.loads(now) == text
