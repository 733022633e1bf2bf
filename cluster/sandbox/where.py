"""Parses and evaluates conditions on states: `gold < 0`, `players/*/gold < 0 and players/*/level > 5`, `status ==
"broken" or round > 99`.

Paths are those of `lastgood log`. `*` stands for any member, the same one in all paths of a condition. A missing field,
or a comparison without meaning (`"x" < 3`), is neither good nor bad.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from lastgood.names import pointer
from lastgood_server.cluster.sandbox.fields import ABSENT, NoSuchField, field, json_of, key_of
from lastgood_server.cluster.sandbox.sqlite_tables import Rows

CHARS_MAX: Final = 4_096
NAMING: Final = ("id", "_id", "uid", "uuid", "key", "name")  # fields that tell members of a list apart, best first
ANY: Final = "*"
CONSTANTS: Final = {"True": True, "False": False, "None": None, "TRUE": True, "FALSE": False, "NULL": None}
INFINITE: Final = ("Infinity", "-Infinity")  # as `shown_state` has these numbers
COMPARE: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "==": operator.eq, "=": operator.eq, "!=": operator.ne, "<>": operator.ne,
    "<=": operator.le, ">=": operator.ge, "<": operator.lt, ">": operator.gt,
}  # fmt: skip
_TOKEN: Final = re.compile(
    r"""\s*(?: (?P<quoted>"(?:[^"\\]|\\.)*"|'[^']*') | (?P<sign>==|!=|<>|<=|>=|[=<>()]) | (?P<word>[^\s"'=<>!()]+) )""",
    re.X,
)
_LIKE_A_NUMBER: Final = re.compile(r"[-+]?\.?\d[\d_,]*\.?[\d,]*")  # 1,000 and .5, but no date and no version 2.3.1

Member: TypeAlias = tuple[Any, int | None]  # key of a map, or index in a list of that length
Binding: TypeAlias = tuple[Member, ...]  # the member that each `*` stands for
Verdicts: TypeAlias = dict[Binding, bool]  # True: bad. Omits members to which the condition does not apply
Present: TypeAlias = Callable[[], Any]  # returns the present state


class ConditionError(ValueError):
    """Raised for an invalid condition. The text says where it is wrong."""


class Path(NamedTuple):
    """Path with `*`, as the JSON pointers between them."""

    parts: tuple[str, ...]

    @property
    def lists(self) -> tuple[str, ...]:
        """Pointers before each `*`."""
        return self.parts[:-1]

    @property
    def first(self) -> str:
        """First name, which for a database is that of a table; empty for `*`."""
        return self.parts[0].partition("/")[2].partition("/")[0].replace("~1", "/").replace("~0", "~")

    @property
    def last(self) -> str:
        """First name after the last `*`."""
        return Path(self.parts[-1:]).first

    def find(self, state: Any, binding: Binding) -> Any:
        """Returns the field, or ABSENT if there is none."""
        for part, member in zip(self.parts, (*binding[: len(self.lists)], None), strict=True):
            state = _field(state, part)
            if member is not None:
                state = _member(state, member)
            if state is ABSENT:
                break
        return state

    def spot(self, state: Any, binding: Binding) -> tuple[Any, Any] | None:
        """Returns the map or list that holds the field (or would hold it) and the field's key; None if there is
        none."""
        *above, last = self.parts
        if not last:  # the path ends with `*`: whole members
            holder = Path(tuple(above)).find(state, binding[:-1])
            key = binding[-1][0]
        else:
            pointer, _, name = last.rpartition("/")
            holder = Path((*above, pointer)).find(state, binding)
            key = name.replace("~1", "/").replace("~0", "~")
        if isinstance(holder, list):
            return (holder, int(key)) if str(key).isdigit() and int(key) < len(holder) else None
        if not isinstance(holder, dict):
            return None
        if key not in holder and isinstance(key, str):
            with suppress(KeyError):  # a new one
                key = key_of(holder, key)
        return holder, key

    def put(self, state: Any, binding: Binding, value: Any) -> None:
        """Sets the field in place, if the object around it exists."""
        if (spot := self.spot(state, binding)) is not None:
            holder, key = spot
            holder[key] = value


def path_of(text: str) -> Path:
    """Parses a path such as `players/*/gold`."""
    parts, at = [], ""
    for name in pointer(text).split("/")[1:]:
        if name == ANY:
            parts.append(at)
            at = ""
        else:
            at += f"/{name}"
    return Path((*parts, at))


def bindings(state: Any, lists: tuple[str, ...]) -> Iterator[Binding]:
    """Yields each combination of members that the `*` can stand for in this state."""
    if not lists:
        yield ()
        return
    inner = _field(state, lists[0])
    members: list[Member] = []
    if isinstance(inner, dict):
        members = [(key, None) for key in inner]
    elif isinstance(inner, list):
        members = [(at, len(inner)) for at in range(len(inner))]
    for member in members:
        for rest in bindings(_member(inner, member), lists[1:]):
            yield (member, *rest)


class Members(dict[Any, Any]):
    """Members of a list in their order, or rows of a table, by the value of the field that tells them apart."""

    def __init__(self, origin: Any, found: Iterable[tuple[Any, Any]]) -> None:
        super().__init__(found)
        self._origin = origin

    def origin(self) -> Any:
        """The list or the rows, with the present members."""
        if isinstance(self._origin, dict):
            return type(self._origin)(zip(self._origin, self.values(), strict=True))
        return [*self.values()]


def with_members(state: Any, path: Path) -> Any:
    """Replaces, in place, each list under a `*` of the path by `Members`, which finds a member even after others were
    added, removed or moved. Does the same for `Rows`, whose numbers may change. Leaves a list unchanged if no field
    identifies its members."""
    return _replaced(state, path.lists, lambda inner: _members_of(inner, path.last))


def with_lists(state: Any, path: Path) -> Any:
    """Undoes `with_members`."""
    return _replaced(state, path.lists, lambda inner: inner.origin() if isinstance(inner, Members) else inner)


def _replaced(state: Any, lists: tuple[str, ...], change: Callable[[Any], Any]) -> Any:
    if not lists or not isinstance(inner := _field(state, lists[0]), dict | list):
        return state
    if len(lists) > 1:
        for key, member in [*(inner.items() if isinstance(inner, dict) else enumerate(inner))]:
            inner[key] = _replaced(member, lists[1:], change)
    new = change(inner)
    if not lists[0]:
        return new
    if new is not inner:
        Path(lists[:1]).put(state, (), new)
    return state


def _members_of(inner: Any, but: str) -> Any:
    """Returns `Members` for a list if a field is unique among its members: one of NAMING, or else any text field.
    Ignores the field `but`, which a rollback changes."""
    found = [*inner.values()] if isinstance(inner, Rows) else inner
    if not isinstance(found, list) or not found or not all(isinstance(member, dict) for member in found):
        return inner
    texts = (name for name, value in found[0].items() if isinstance(value, str))
    for name in dict.fromkeys((*NAMING, *texts)):
        members = Members(inner, ((value, one) for one in found if type(value := one.get(name)) in (str, int)))
        if len(members) == len(inner) and name != but:
            return members
    return inner


def _field(state: Any, part: str) -> Any:
    try:
        return field(state, part)
    except NoSuchField:
        return ABSENT


def _member(state: Any, member: Member) -> Any:
    """Returns a member, or ABSENT. An index counts only for a list of the same length, because otherwise it may mean
    another member."""
    key, length = member
    if isinstance(state, dict) and length is None:
        return state.get(key, ABSENT)
    return state[key] if isinstance(state, list) and len(state) == length else ABSENT


def member_text(member: Member) -> str:
    """Name of a member as paths have it."""
    key, _ = member
    return key if isinstance(key, str) else json_of(key).decode().strip('"')


class Comparison(NamedTuple):
    """`word`: the value as a path, if it is a text without quotation marks."""

    path: Path
    sign: str
    value: Any
    word: Path | None = None

    def judge(self, state: Any, binding: Binding, present: Present | None = None) -> bool | None:
        """Raises ConditionError if a number is compared with the name of a field."""
        found, value = self.path.find(state, binding), self.value
        if found is ABSENT:
            return None
        if _is_number(value):
            if _is_number(found):  # the usual case, and there may be millions
                return COMPARE[self.sign](found, value)
            if isinstance(found, Decimal) or found in INFINITE:
                return COMPARE[self.sign](float(found), value)
        found = _plain(found)
        if self.word is not None and _is_number(found) and self._names_field(self.word, state, binding):
            raise ConditionError(f'where: {value} is a field, and a field is only compared with a value (17, "text")')
        if self.sign in ("==", "=", "!=", "<>"):
            if _spells(found, value) or _spells(value, found):  # quotation marks were forgotten, or are too many
                return None
            return COMPARE[self.sign](_exact(found), _exact(value))
        alike = (_is_number(found) and _is_number(value)) or (isinstance(found, str) and isinstance(value, str))
        return COMPARE[self.sign](found, value) if alike else None

    def _names_field(self, word: Path, state: Any, binding: Binding) -> bool:
        """True if the word is the path of a field, from the top or beside the compared one."""
        beside = Path((*self.path.lists, self.path.parts[-1].rpartition("/")[0] + word.parts[-1]))
        return bool(word.lists) or any(path.find(state, binding) is not ABSENT for path in (word, beside))


class Both(NamedTuple):
    """Terms joined by `and` (bad if all are bad) or `or` (bad if one is bad)."""

    word: str
    terms: tuple[Term, ...]

    def judge(self, state: Any, binding: Binding, present: Present | None = None) -> bool | None:
        decisive = self.word == "or"
        found = [term.judge(state, binding, present) for term in self.terms]
        if decisive and present is not None and set(found) == {False, None}:
            unknown = (term for term, verdict in zip(self.terms, found, strict=True) if verdict is None)
            return False if all(term.judge(present(), binding) is None for term in unknown) else None
        return decisive if decisive in found else None if None in found else not decisive


Term: TypeAlias = Comparison | Both


class Condition(NamedTuple):
    """Condition that is true for bad states. `lists`: the pointers before each `*` of its paths. `tables`: the first
    names of these."""

    term: Term
    lists: tuple[str, ...]
    tables: frozenset[str]

    def judge(self, state: Any, present: Present | None = None) -> Verdicts:
        """Returns a verdict for each combination of members that `*` stands for; without `*`, one for the state, with
        the key `()`.

        `present` is given with an older state: `or` then ignores terms that apply to neither of the two states.
        """
        found = {binding: self.term.judge(state, binding, present) for binding in bindings(state, self.lists)}
        return {binding: verdict for binding, verdict in found.items() if verdict is not None}


def is_query(text: str) -> bool:
    """True if the text is SQL, for SQLite databases, and no condition."""
    return re.match(r"\s*(select|with|values)\s+[^=<>!\s]", text, re.IGNORECASE) is not None


def parse(text: str) -> Condition:
    """Parses a condition. Raises ConditionError."""
    if len(text) > CHARS_MAX:
        raise ConditionError(f"a condition of {len(text)} characters, at most {CHARS_MAX}")
    parser = _Parser(text)
    term = parser.either()
    if parser.kind:
        raise parser.error("'and', 'or' or the end")
    longest = max((path.lists for path in parser.paths), key=len)
    for path in parser.paths:
        if path.lists != longest[: len(path.lists)]:
            told = " and ".join(f"{'/*'.join(lists)}/*".lstrip("/") for lists in (longest, path.lists))
            raise ConditionError(f"condition {text!r:.80}: each * is the same member everywhere, not of {told}")
    return Condition(term, longest, frozenset(path.first for path in parser.paths))


class _Parser:
    def __init__(self, text: str) -> None:
        self._text, self._at = text, 0
        self.paths: list[Path] = []
        self._next()

    def _next(self) -> None:
        """Reads the next token. `kind` is None at the end."""
        rest = self._text[self._at :]
        self._start = self._at + len(rest) - len(rest.lstrip())
        found = _TOKEN.match(self._text, self._at)
        self.kind, self.token = (found.lastgroup, found[found.lastgroup or 0]) if found else (None, "")
        if found is None and rest.strip():
            self.kind, self.token = "wrong", rest.strip()
        self._at = found.end() if found else len(self._text)

    def error(self, wanted: str) -> ConditionError:
        there = f"there is {self.token!r:.40}" if self.kind else "it ends"
        return ConditionError(
            f"condition {self._text!r:.80}: {wanted} is expected at character {self._start + 1}, where {there}"
        )

    def _joined(self, word: str, inner: Callable[[], Term]) -> Term:
        terms = [inner()]
        while self.kind == "word" and self.token.lower() == word:
            self._next()
            terms.append(inner())
        return terms[0] if len(terms) == 1 else Both(word, tuple(terms))

    def either(self) -> Term:
        return self._joined("or", lambda: self._joined("and", self._one))

    def _one(self) -> Term:
        if self.token == "(" and self.kind == "sign":
            self._next()
            term = self.either()
            if self.token != ")":
                raise self.error("')'")
            self._next()
            return term
        if self.kind not in ("word", "quoted"):
            raise self.error("a path (players/ann/gold)")
        path = path_of(self.token[1:-1] if self.kind == "quoted" else self.token)
        self._next()
        if self.kind != "sign" or self.token not in COMPARE:
            raise self.error(f"one of {' '.join(COMPARE)}")
        sign = self.token
        self._next()
        if self.kind not in ("word", "quoted"):
            raise self.error('a value (17, "text", true, null)')
        value = _value(self.token, quoted=self.kind == "quoted")
        word = path_of(value) if self.kind == "word" and isinstance(value, str) else None
        if word is not None and _LIKE_A_NUMBER.fullmatch(value):
            raise self.error('a number as in JSON (1000, 0.5) or a "text"')
        self._next()
        self.paths.append(path)
        return Comparison(path, sign, value, word)


def _value(text: str, *, quoted: bool) -> Any:
    """Parses a value: JSON, Python's names of its constants, or text without quotation marks or with single ones, as
    shells leave them."""
    if text in CONSTANTS:
        return CONSTANTS[text]
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text[1:-1] if quoted else text


def _is_number(value: Any) -> bool:
    return type(value) in (int, float)


def _spells(text: Any, number: Any) -> bool:
    """True for a text that is that number, such as "17" and 17."""
    if not isinstance(text, str) or not _is_number(number):
        return False
    return bool(_value(text, quoted=False) == number)


def _plain(value: Any) -> Any:
    """Converts a value to the form that `lastgood log` shows: times and bytes become text."""
    known = value is None or isinstance(value, str | int | float | list | dict)
    return value if known else msgspec.json.decode(json_of(value))


def _exact(value: Any) -> Any:
    """Makes `true` differ from 1, which are equal in Python."""
    return (value,) if isinstance(value, bool) else value
