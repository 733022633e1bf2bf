"""A run records every update whose writes it may contain."""

import lastgood
from lastgood_server.tools.backups.documents import Owner
from lastgood_server.tools.backups.open_updates import describe, unconfirmed_during_run
from lastgood_server.tools.backups.runs import Scope

ROOMS = Scope(Owner("games", "key"), ("room-",), ())
OPENED = "2027-01-01T10:00:00.000Z"


def update(number: int, state: str, prefix: str = "room-", keys: str | None = None) -> lastgood.Update:
    return lastgood.Update(number, f"v{number}", state, OPENED, OPENED, [], prefix=prefix, keys=keys)


def test_updates_that_overlap_the_run_are_recorded_unless_confirmed() -> None:
    at_start = [update(1, "aborted"), update(2, "open"), update(3, "open"), update(4, "open")]
    at_end = [update(1, "aborted"), update(2, "confirmed"), update(3, "expired"), update(4, "open")]
    at_end += [update(5, "aborted"), update(6, "open", "account-")]
    assert [record.id for record in unconfirmed_during_run(ROOMS, at_start, at_end)] == [3, 4, 5]


def test_release_of_other_spaces_is_recorded_because_the_run_has_its_route() -> None:
    (release,) = unconfirmed_during_run(ROOMS, [], [update(7, "open", "account-", keys="route/bank/")])
    assert describe(release) == f"the release 'v7' of bank (update 7, opened {OPENED})"
