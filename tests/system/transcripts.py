"""Compares the transcripts in the manual with real output.

Only the kinds of values that are listed here may differ, and so may the spacing, which depends on them.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

CONSOLE_BLOCK: Final = re.compile(r"(?<=^```console\n).*?(?=^```$)", re.M | re.S)
STEP: Final = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.M)
# Lines that appear only on a slow machine, or only for root. They are neither recorded nor compared.
INCIDENTAL_LINE: Final = re.compile(
    r"^(?:(?:waiting|searching|checking|stopping|reading|importing|archiving|rolling|verifying)\b.* …"
    r"| *(?:searching|catching up|writes paused): \d+ of \d+ spaces.*"
    r"|\d+ of \d+ spaces .* …"
    r"|comparing a sample of the saves: .*"
    r"|checked \d+ documents"
    r"| +The files belong to root\..*| +chown -R lastgood: .*)\n",
    re.M,
)
# A rollback lists the HTTP clients of the last minute, which depend on the speed of the machine.
RECENT_WRITERS: Final = re.compile(r',"writers":\[[^]]*\]|These clients recently wrote .*? then roll back\. ?')

SIZE: Final = r"[\d.]+ (?:[KMGT]i)?B"
# In these patterns, the groups are the varying values, and everything else is their context.
VARYING_VALUES: Final = {
    "time": [
        r"\b((?:\d{4}-\d\d-\d\d[T ])?\d\d:\d\d:\d\d(?:\.\d{3})?)",
        r"\bfix-(\d{8}-\d{6})",
    ],
    "duration": [r"paused for (?:at most )?([\d.]+) s", r"B in ([\d.]+) s", r'"(?:took|paused)_ms":([\d.]+)'],
    "log index": [r'(?:"index":|"(?:Create|Modify)Index":|saved log entry is|rolled back to index|--undo) ?(\d+)'],
    "release": [r"\bcurl/([\d.]+)", r"ready .{1,12} \d+ (\d+\.\d+\.\d+)", r"feature level (\d+)"],
    "disk use": [
        rf"ready ({SIZE}) (\d+) ",  # the free space and the lag of a node
        rf"% full \(({SIZE}) of ({SIZE})\)",
        rf"holds ({SIZE}); this run transferred ({SIZE})",
        rf"no corruption in ({SIZE})",
        rf"full backup \S+ 1 page, ({SIZE})",
    ],
    "total of all earlier pages": [
        r": ([1-9]\d*) spaces, (\d+ deleted spaces?) and ([1-9]\d*) snapshots\.",
        r"Restored ([1-9]\d*) spaces as cluster",
    ],
    "source node": [r"n3 ← (n[12])"],
    "at most 1.x MiB": [r"(1\.\d MiB|[\d.]+ KiB) resent"],
}
# IDs vary too, but two of a page must be equal in the real output if, and only if, they are equal in the manual.
IDENTIFIERS: Final = {
    "epoch": [
        r'(?:"(?:uid|epoch)":|, epoch) ?(\d+)',
        r'(?:"|names |ETag is )(\d+)-(\d+)-\d+\b(?!-)',  # an ETag, whose last part is the version
    ],
    "transaction": [r'"tx_id":"([^"]+)"'],
    "update": [r'"id":(\d+),"label":"[^"]*","state"', r"\bupdate (\d+) \("],
    "rollback": [r"before-rollback-(?:groups-)?([0-9a-f]+)"],
    "cluster": [r"\blocal-([0-9a-f]{12})", r"\bkeys/([0-9a-f]{16})/"],
    "backup": [r"\b(\d{8}T\d{6}Z-[0-9a-f]{8})"],
}
ROLE: Final = re.compile(r"(?<=\bn\d )(?:leader|follower)\b")


class Step(NamedTuple):
    command: str
    output: str


def parse_steps(transcript: str) -> list[Step]:
    return [Step(command, output.strip("\n")) for command, output in STEP.findall(transcript)]


def with_outputs(page_text: str, steps: Sequence[Step]) -> str:
    """Returns a page whose transcripts consist of these steps, which must have the commands of the page."""
    remaining_steps = iter(steps)

    def rewrite(block: re.Match[str]) -> str:
        block_steps = [next(remaining_steps) for _ in parse_steps(block[0])]
        return "".join(f"$ {command}\n{output}\n" if output else f"$ {command}\n" for command, output in block_steps)

    return CONSOLE_BLOCK.sub(rewrite, page_text)


def without_incidental_lines(output: str) -> str:
    return INCIDENTAL_LINE.sub("", f"{output}\n").strip("\n")


def first_difference(documented_steps: Sequence[Step], actual_steps: Sequence[Step]) -> int | None:
    """Returns the index of the first step of a page whose real output is not the documented one."""
    output_pairs = zip(_comparable_outputs(documented_steps), _comparable_outputs(actual_steps), strict=True)
    return next((index for index, (documented, actual) in enumerate(output_pairs) if documented != actual), None)


def _comparable_outputs(steps: Sequence[Step]) -> Iterator[str]:
    """Yields each output on one line, with placeholders for its varying values."""
    numbers_by_kind: dict[str, dict[str, int]] = {kind: {} for kind in IDENTIFIERS}
    for step in steps:
        text = " ".join(step.output.replace("\\\n", "").split())
        text = RECENT_WRITERS.sub("", text).strip()
        # A node spells this number either way, depending on whether it has decoded the policy from its stored form.
        text = text.replace('"interval_s":0.0,', '"interval_s":0,')
        text = _sort_roles(text)
        for kind, patterns in VARYING_VALUES.items():
            text = _replace_values(text, patterns, kind, numbers=None)
        for kind, patterns in IDENTIFIERS.items():
            text = _replace_values(text, patterns, kind, numbers=numbers_by_kind[kind])
        yield text


def _sort_roles(text: str) -> str:
    """Lets any node be the leader, but preserves the number of leaders."""
    roles = iter(sorted(ROLE.findall(text)))
    return ROLE.sub(lambda _: next(roles), text)


def _replace_values(text: str, patterns: list[str], kind: str, *, numbers: dict[str, int] | None) -> str:
    """Replaces the groups of the patterns. With `numbers`, each distinct value gets its own placeholder."""
    spans = sorted(
        match.span(group)
        for pattern in patterns
        for match in re.finditer(pattern, text)
        for group in range(1, len(match.groups()) + 1)
    )
    pieces = []
    position = 0
    for start, end in spans:
        if start < position:  # another pattern has already matched this value
            continue
        number = "" if numbers is None else numbers.setdefault(text[start:end], len(numbers))
        pieces.append(f"{text[position:start]}<{kind}{number}>")
        position = end
    return "".join(pieces) + text[position:]
