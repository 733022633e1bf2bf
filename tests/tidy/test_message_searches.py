"""Checks that no code searches a message for its meaning, because any rewording would silently change the behaviour.

Pass the meaning in a type, a code or a field instead. A search is recognized by the name of the text that it examines,
or by the English phrase that it looks for. `chaos` is not checked, because it reads the output as a user would.
"""

import ast
import re
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.tidy.syntax import nodes_of

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ["sdk/lastgood", "wal", "node", "cluster", "tools"]
MESSAGE_NAME = r"(?:\w+_)?(?:advice|description|detail|error|message|notice|problem|reason|stderr|warning|what|why)"
STRING_SEARCHES = {
    *("startswith", "endswith", "removeprefix", "removesuffix", "replace"),
    *("partition", "rpartition", "split", "rsplit", "find", "rfind", "index", "count"),
}
PATTERN_SEARCHES = {"search", "match", "fullmatch", "findall", "finditer", "sub", "split"}
PHRASE = re.compile(r"[A-Za-z]{2}[ ]|[ ][A-Za-z]{2}")

SCRIPT_METHOD = r"\??\.(?:includes|startsWith|endsWith|(?:i|lastI)ndexOf|match(?:All)?|search|split|replace(?:All)?)\("
SCRIPT_SEARCH = re.compile(
    rf"""(?i:{MESSAGE_NAME})s?{SCRIPT_METHOD}  # problem.message.includes(…)
    | \.(?:test|exec)\([\w.?]*(?i:{MESSAGE_NAME})\b  # /…/.test(entry.what)
    | {SCRIPT_METHOD}(?:"[^"\n]*|/[^/\n]*)(?:{PHRASE.pattern})  # text.includes("no leader")
    """,
    re.VERBOSE,
)

# The searches that remain, by their justification. A site is a function in Python, and the matched code in the console.
EXCEPTIONS = {
    "another library, or the user's program, wrote the message": [
        "cluster/api/validation_errors.py:explain_validation_error",
        "cluster/config.py:_convert_setting",
        "cluster/patterns.py:describe_patterns",
        "cluster/sandbox/json_validation.py:*",
        "cluster/sandbox/judges.py:judge",
        "cluster/security/tls.py:*",
        "node/archive/blocks.py:is_out_of_memory",
        "sdk/lastgood/connection/credentials.py:hide_token_in_path",
        "sdk/lastgood/connection/endpoints.py:describe_connection_error",
        "sdk/lastgood/encoding/codecs/structs.py:_error_text",
        "sdk/lastgood/hotswap/swap.py:_error_signature",
        "sdk/lastgood/routes/rules.py:parse_rules",
        "tools/backups/s3.py:_request",
        "tools/cli/guesses.py:explain_usage_error",
        "tools/desired.py:_validation_error",
        "tools/documents.py:_end_of_object",
        "wal/disk.py:is_disk_full",
    ],
    "it is not a message, but a dict, source code, the user's input or a value with a documented syntax": [
        "cluster/api/fleet.py:route",
        "cluster/api/fleet.py:to_fleet_response",
        "cluster/consensus/frames.py:*",
        "cluster/consensus/guard.py:check_source",
        "cluster/consensus/replication.py:*",
        "cluster/sandbox/where.py:_compare_with_token",
        "cluster/ui/event-stream.js:message.split(",
        "cluster/ui/warnings.js:.replace(/^lastgood ",
        "sdk/lastgood/client/repair/caveats.py:_describe_type_changes",
        "sdk/lastgood/conventions/conditions.py:_literal",
        "sdk/lastgood/conventions/moments.py:parse_relative_time",
        "tools/cli/extensions/sql/sqlshell.py:_dump",
        "tools/cli/states/delete_many.py:read_deleted_names",
    ],
    "the text is the format of the file `halted`, which every release must read": ["cluster/storage/halt_file.py:*"],
    "a node of 0.13.0 has no code for a request that it does not know": [
        "sdk/lastgood/connection/calls.py:_on_error_response",
        "sdk/lastgood/connection/calls.py:_on_late_response",
    ],
    "an update stores why it was aborted only as text": ["sdk/lastgood/hotswap/state_sync.py:has_timed_out"],
    "it only affects how a terminal shows a message, and apply wrote many of those": [
        "tools/cli/client.py:__init__",
        "tools/cli/client.py:_intended_time",
        "tools/cli/main.py:_fit_error",
        "tools/cli/output.py:respell_moments",
        "tools/cli/rollbacks/rollback.py:_print_advice",
    ],
    "it replaces a value that a field supplies, in a message that apply wrote, and decides nothing": [
        "cluster/service/limited.py:_reply_with_client_key",
        "cluster/service/limited.py:_reply_without_foreign_names",
        "cluster/service/responses.py:refusal_response",
        "sdk/lastgood/conventions/fleet_ids.py:replace_update_id",
    ],
    "it only avoids showing the same sentence twice": [
        "cluster/ui/warnings.js:notice?.includes(",
        "sdk/lastgood/client/rollbacks/totals.py:_combined_notice",
        "tools/cli/rollbacks/rollback.py:_print_warnings",
    ],
    "the tag of a group is an identifier, which its request has stored in the reason": [
        "sdk/lastgood/client/rollbacks/groups.py:_label_in_history"
    ],
}


def is_message(node: ast.expr) -> bool:
    match node:
        case ast.Name(name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(str(name))):
            return re.fullmatch(MESSAGE_NAME, name) is not None
        case ast.Call(ast.Name("str" | "repr"), [value]) | ast.BoolOp(values=[value, *_]):
            return is_message(value)
        case ast.Call(ast.Attribute(value, "lower" | "casefold" | "strip")):
            return is_message(value)
    return False


def is_phrase(node: ast.expr) -> bool:
    match node:
        case ast.Constant(str(text)):
            return PHRASE.search(text) is not None
        case ast.JoinedStr(parts) | ast.Tuple(parts):
            return any(map(is_phrase, parts))
    return False


def is_search(node: ast.AST) -> bool:
    match node:
        case ast.Compare(needle, [ast.In() | ast.NotIn()], [text]):
            return is_message(text) or is_phrase(needle)
        case ast.Call(ast.Attribute(receiver, method), arguments) if method in STRING_SEARCHES | PATTERN_SEARCHES:
            is_in_receiver = method in STRING_SEARCHES and is_message(receiver)
            is_in_argument = method in PATTERN_SEARCHES and any(map(is_message, arguments))
            return is_in_receiver or is_in_argument or any(map(is_phrase, arguments[:1]))
    return False


def functions_that_search(source: str) -> set[str]:
    """Returns the innermost function around each search, or `<module>`."""
    nodes = nodes_of(source)  # in breadth-first order, so inner functions come later
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)][::-1]
    return {
        next((function.name for function in functions if function.lineno <= line <= function.end_lineno), "<module>")
        for line in (node.lineno for node in nodes if is_search(node))
    }


def search_sites() -> set[str]:
    sites = {
        f"{path.relative_to(ROOT)}:{function}"
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for function in functions_that_search(path.read_text())
    }
    return sites | {
        f"{path.relative_to(ROOT)}:{search[0]}"
        for path in (ROOT / "cluster/ui").glob("*.js")
        for search in SCRIPT_SEARCH.finditer(path.read_text())
    }


def test_no_code_searches_a_message() -> None:
    sites = search_sites()
    sites_by_exception = {
        pattern: {site for site in sites if fnmatchcase(site, pattern)}
        for patterns in EXCEPTIONS.values()
        for pattern in patterns
    }
    assert sorted(sites.difference(*sites_by_exception.values())) == []
    assert [pattern for pattern, matches in sites_by_exception.items() if not matches] == [], "remove these exceptions"


@pytest.mark.parametrize(
    ("expression", "is_detected"),
    [
        ("CLOSED in str(error)", True),
        ("(update.reason or '').startswith(prefix)", True),
        ("PATTERN.search(body['detail'])", True),
        ("re.fullmatch(pattern, event.what)", True),
        ("'in use' in output", True),
        ("text.endswith(f'{peer} does not have it')", True),
        ("error.code == 'gone'", False),
        ("'update' in error.extra", False),
        ("key.startswith('route/')", False),
    ],
)
def test_planted_search_in_python_is_detected(expression: str, is_detected: bool) -> None:
    source = f"def outer():\n    def inner():\n        return {expression}\n"
    assert functions_that_search(source) == ({"inner"} if is_detected else set())


@pytest.mark.parametrize(
    ("expression", "is_detected"),
    [
        ("problem.message.includes(option)", True),
        ("report.advice?.startsWith(prefix)", True),
        ("errorMessage.split(separator)", True),
        ("/rolled$/.test(entry.what)", True),
        ('text.includes("no leader")', True),
        ("title.replace(/ went back/, verb)", True),
        ('["gone"].includes(problem.code)', False),
        ('at.startsWith("lvc:")', False),
    ],
)
def test_planted_search_in_the_console_is_detected(expression: str, is_detected: bool) -> None:
    assert bool(SCRIPT_SEARCH.search(expression)) == is_detected
