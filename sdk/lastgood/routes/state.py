"""State of a route, and the rules after each kind of change. Pure: reads and writes nothing."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from lastgood.answers import Found, KeyBack, KeyEntry
from lastgood.errors import BadRequest, Conflict
from lastgood.requests import KeyStep
from lastgood.routes.rules import BadRules, Cohort, Rules, Weight, check_rules, parse_rules

CANARY: Final = "canary"
KEPT: Final = 16  # versions whose rules are kept to go back to: an update over keys has a bound
_encode: Final = msgspec.json.Encoder().encode


class ReleaseState(Struct, frozen=True, omit_defaults=True):
    """Newest release of a service: its version, the id of its update, and its progress.

    `then` lists the remaining percentages, and `paused` is the reason for waiting. `ended` means that the version
    serves all users. `before` lists the updates of the releases that led to the previous version, oldest first.

    >>> lastgood.ReleaseState("v2", update=12, percent=10, then=(50, 100), paused="waits for approval")
    ReleaseState(version='v2', update=12, percent=10, then=(50, 100), paused='waits for approval', ...
    """

    version: str
    update: int
    percent: float = 0
    then: tuple[float, ...] = ()
    paused: str | None = None
    ended: bool = False
    before: tuple[int, ...] = ()


class RouteState(Struct, frozen=True):
    """A route. `rules` are those of `version`, both None if the route does not exist. `index` is that of its newest
    change.

    `spaces` is the prefix of the spaces that move with the route. `release` is the latest release, unless it was rolled
    back.

    >>> await store.routes.start("shop", "v1")
    RouteState(service='shop', version='v1', rules=Rules(default='v1', ...
    """

    service: str
    version: str | None
    rules: Rules | None
    index: int
    spaces: str | None = None
    release: ReleaseState | None = None


_decode_release: Final = msgspec.json.Decoder(ReleaseState).decode


def parse_release(raw: bytes) -> ReleaseState:
    """Parses a release. Raises BadRules."""
    try:
        return _decode_release(raw)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadRules(f"invalid release record: {error}") from error


class Draft:
    """Keys of a route as they were read. `steps` makes changes that fail if the keys have changed since."""

    def __init__(self, service: str, found: Found) -> None:
        """Raises BadRules if this release does not know the rules in force."""
        self.service = service
        self._entries = {entry.key: entry for entry in found.entries}
        version = self._text(current_key(service))
        self.state = RouteState(
            service,
            version,
            None if version is None else self.rules_of(version),
            found.index,
            self._text(spaces_key(service)),
            self._release(),
        )

    def _text(self, key: str) -> str | None:
        entry = self._entries.get(key)
        return None if entry is None else entry.value.decode("utf-8", "replace")

    def _release(self) -> ReleaseState | None:
        entry = self._entries.get(release_key(self.service))
        return None if entry is None else parse_release(entry.value)

    def rules_of(self, version: str) -> Rules | None:
        entry = self._entries.get(rules_key(self.service, version))
        return None if entry is None else parse_rules(entry.value)

    @property
    def rules(self) -> Rules:
        """The rules in force. Raises Conflict if the route does not exist."""
        if self.state.rules is None:
            raise Conflict(
                f"there is no route {self.service!r}; create it with `lastgood route start {self.service} VERSION`, "
                "using the version that currently serves all users"
            )
        return self.state.rules

    def steps(
        self,
        version: str,
        rules: Rules | None = None,
        *,
        spaces: str | None = None,
        release: ReleaseState | None = None,
    ) -> list[KeyStep]:
        """Returns the steps that put `version` in force, with `rules` or those that it has. Raises BadRequest."""
        key, place = current_key(self.service), rules_key(self.service, version)
        steps = [self._write(key, version.encode())]
        if version == self.state.version:
            steps = [KeyStep("check-index", key, index=self._index(key))]
        if rules is not None:
            try:
                check_rules(rules)
            except BadRules as error:
                raise BadRequest(str(error)) from error
            steps.append(self._write(place, _encode(rules)))
        elif version != self.state.version:
            steps.append(KeyStep("check-index", place, index=self._index(place)))
        kept = (place, rules_key(self.service, self.state.version or version))
        old = [entry for entry in self._entries.values() if _has_rules(entry) and entry.key not in kept]
        old.sort(key=lambda entry: entry.modify_index)
        steps += [KeyStep("delete", entry.key) for entry in old[:-KEPT]]
        if spaces is not None and spaces != self.state.spaces:
            steps.append(self._write(spaces_key(self.service), spaces.encode()))
        if release is not None:
            return [*steps, self.noted(release)]
        if self.state.release is not None and (rules is None or decisive(rules) != decisive(self.state.rules)):
            steps.append(KeyStep("delete", release_key(self.service)))  # the route no longer follows from it
        return steps

    def after(self, steps: Iterable[KeyStep]) -> RouteState:
        """Returns the state of the route after these steps."""
        entries = dict(self._entries)
        for step in steps:
            if step.verb == "cas":
                entries[step.key] = KeyEntry(step.key, step.value, 0, 0, 0)
            elif step.verb == "delete":
                entries.pop(step.key, None)
        return Draft(self.service, Found(self.state.index, [*entries.values()])).state

    def noted(self, release: ReleaseState) -> KeyStep:
        """Returns the step that stores the progress of a release, unless somebody else has changed it."""
        return self._write(release_key(self.service), _encode(release))

    def kept(self, version: str, rules: Rules) -> KeyStep:
        """Returns the step that stores the rules of a version that is not in force."""
        return self._write(rules_key(self.service, version), _encode(rules))

    def _write(self, key: str, value: bytes) -> KeyStep:
        return KeyStep("cas", key, value, index=self._index(key))

    def _index(self, key: str) -> int:
        entry = self._entries.get(key)
        return 0 if entry is None else entry.modify_index

    # ------------------------------------------------------------ changes

    def same(self, rules: Rules) -> list[KeyStep]:
        """Returns the steps that change the rules of the version in force."""
        return self.steps(self.state.version or "", rules)

    @property
    def releasing(self) -> ReleaseState:
        """The release that is under way. Raises Conflict if there is none."""
        release = self.state.release
        if release is None or release.ended:
            raise Conflict(f"no release of {self.service!r} is under way")
        return release

    @property
    def released(self) -> tuple[int, ...]:
        """Updates of the releases that led to the present version, newest last. They can be taken back one after the
        other."""
        release = self.state.release
        if release is None or not release.ended or release.version != self.state.version:
            return ()
        return (*release.before, release.update)[-KEPT:]

    def runs(self, version: str, percent: float) -> bool:
        """Tells whether users get that version already: all of them, or exactly this share (0: any share)."""
        rules = self.state.rules
        if rules is None:
            return False
        started = any(one.target == version and percent in (0, one.percent) for one in rules.weights)
        return started or version == rules.default

    def moved(self, version: str, url: str | None) -> list[KeyStep]:
        """Returns the steps that give a running version a new URL, also in the rules that a rollback leads to. There
        are none if it has not changed."""
        targets, previous = self.rules.targets or {}, self.rules.previous
        if url is None or url == targets.get(version):
            return []
        steps = self.same(replace(self.rules, targets={**targets, version: url}))
        if previous is not None and previous != self.state.version:
            back = self.rules_of(previous)
            if back is not None and back.targets is not None and version in back.targets:
                steps.insert(0, self.kept(previous, replace(back, targets={**back.targets, version: url})))
        return steps

    def started(self, version: str, percent: float, url: str | None, *, released: bool = False) -> Rules:
        """Returns rules that give a new version its share.

        `released`: may replace a version that was started but has no users yet.
        """
        rules = self.rules
        if rules.weights and not (released and self._waits(rules)):
            raise Conflict(f"{self._canary(rules).target} is under way: promote it or roll it back first")
        if rules.default == version:
            raise Conflict(f"{version} already serves all users")
        targets = rules.targets
        if url is not None:
            targets = {**(targets or {}), version: url}
        weights = (Weight(CANARY, percent, version),)
        previous = rules.previous if self.state.version == version else self.state.version
        return replace(rules, weights=weights, targets=targets, previous=previous)

    def weighted(self, percent: float) -> Rules:
        """Returns rules that give the version under way another share."""
        weight = self._canary(self.rules)
        return replace(self.rules, weights=(replace(weight, percent=percent),))

    def promoted(self) -> Rules:
        """Returns rules that give all users the version under way. Its cohorts are no longer needed."""
        version = self._canary(self.rules).target
        return without(replace(self.rules, default=version, weights=()), {version})

    def testers(self, version: str) -> tuple[Cohort, ...]:
        """Returns the cohorts that get a version before it is released."""
        rules = self.state.rules
        if rules is None or not self._waits(rules) or rules.default == version:
            return ()
        return tuple(cohort for cohort in rules.cohorts if cohort.target == version)

    def gone_back(self) -> tuple[str, Rules | None]:
        """Returns the version before, and new rules for it if its own would send some users to the version to be
        left."""
        version = self.before()
        kept = self.rules_of(version)
        if kept is None:
            return version, None
        rules = kept
        is_trial = [(one.name, one.target) for one in kept.weights] == [(CANARY, version)]
        if is_trial and (not self._waits(kept) or kept.default == self.state.version):
            # The version had all users once. A later trial of it, which was rolled back, has overwritten its rules.
            rules = replace(kept, default=version, weights=(), previous=None)
        rules = without(rules, _met(self.rules) - _met(rules))
        return version, None if rules == kept else rules

    def before(self) -> str:
        """Returns the version that was in force before. Raises Conflict if its rules are not known."""
        previous = self.rules.previous
        if previous is None or self.rules_of(previous) is None:
            raise Conflict(f"no version before {self.state.version} is known")
        return previous

    @staticmethod
    def _waits(rules: Rules) -> bool:
        """Tells whether no share of the users gets another version; one may have been started with 0 %."""
        return not any(one.percent for one in rules.weights)

    def _canary(self, rules: Rules) -> Weight:
        if len(rules.weights) != 1:
            many = "no version is" if not rules.weights else f"{len(rules.weights)} weights are"
            raise Conflict(f"{many} under way in route {self.service!r}")
        return rules.weights[0]


def check_version(version: str) -> None:
    """Raises TypeError for a number: 2.10 would become the version 2.1."""
    if not isinstance(version, str):
        raise TypeError(f"a version must be a string such as 'v2', got {version!r:.80}")


def check_share(percent: float) -> None:
    """Raises TypeError if the share is no number. `check_rules` checks its value."""
    if not isinstance(percent, int | float):
        raise TypeError(f"the percentage of users must be a number from 0 to 100, got {percent!r:.80}")


def without(rules: Rules, versions: set[str]) -> Rules:
    """Returns the rules without cohorts that lead to one of these versions."""
    return replace(rules, cohorts=tuple(cohort for cohort in rules.cohorts if cohort.target not in versions))


def decisive(rules: Rules | None) -> Rules | None:
    """Returns the part of the rules that decides which version a user gets: all but the URLs, which any instance may
    change."""
    return None if rules is None else replace(rules, targets=None)


def _met(rules: Rules) -> set[str]:
    """Returns the versions that users outside of all cohorts get."""
    return {rules.default, *(weight.target for weight in rules.weights)}


def states(found: Found) -> Iterator[RouteState]:
    """Yields the routes of all services, from all keys of routes. `rules` is None if this release does not know
    them."""
    for service, group in groupby(found.entries, key=_service):
        entries = list(group)
        index = max(entry.modify_index for entry in entries)
        current = [entry for entry in entries if entry.key == current_key(service)]
        if current:
            try:
                yield Draft(service, Found(index, entries)).state
            except BadRules:
                yield RouteState(service, current[0].value.decode("utf-8", "replace"), None, index)


def moved_spaces(entries: Iterable[KeyEntry], changes: Iterable[KeyBack]) -> tuple[str, ...]:
    """Returns the prefixes of the spaces to which a rollback of keys gives new epochs: those of each route whose
    version or rules it changes. `entries`: all keys of routes before it."""
    now, then = {one.key: one.value for one in entries}, {one.key: one.then for one in changes}

    def values(key: str) -> set[str]:
        return {value.decode("utf-8", "replace") for value in (now.get(key), then.get(key)) if value is not None}

    found = set[str]()
    for service, part, version in filter(None, map(parse_key, then)):
        if part == "current" or version in values(current_key(service)):
            found |= values(spaces_key(service))
    return tuple(sorted(found))


def _service(entry: KeyEntry) -> str:
    return entry.key.split("/", 2)[1]


def _has_rules(entry: KeyEntry) -> bool:
    place = parse_key(entry.key)
    return place is not None and place.part == "rules"


# ------------------------------------------------------------------
# Keys of a route: `route/<service>/current` names the version, `route/<service>/<version>/rules` has its rules.
#
# Beside them, `spaces` has the prefix of the spaces that move with the route, and `release` the newest release. These
# are keys of their own because clients of older releases refuse rules with unknown members, but ignore unknown keys.

ROUTES: Final = "route/"
_KEY: Final = re.compile(r"route/([^/]*)/(?:(current|spaces|release)|([^/]*)/(rules))\Z")


class Place(NamedTuple):
    """Parsed key of a route. `part` is `current`, `spaces`, `release`, or `rules` (of a version)."""

    service: str
    part: str
    version: str | None


def service_prefix(service: str) -> str:
    return f"{ROUTES}{service}/"


def current_key(service: str) -> str:
    return f"{ROUTES}{service}/current"


def spaces_key(service: str) -> str:
    return f"{ROUTES}{service}/spaces"


def release_key(service: str) -> str:
    return f"{ROUTES}{service}/release"


def rules_key(service: str, version: str) -> str:
    return f"{ROUTES}{service}/{version}/rules"


def parse_key(key: str) -> Place | None:
    """Parses a key. Returns None if it does not belong to a route."""
    found = _KEY.match(key)
    return None if found is None else Place(found[1], found[2] or found[4], found[3])
