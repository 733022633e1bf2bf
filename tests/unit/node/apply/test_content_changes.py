"""Apply reports every space whose content changes, which is what keeps indexes exact."""

import pytest

from tests.compat.idle_log import IdleLog
from tests.compat.random_log import RandomLog
from tests.compat.replay import Replay
from tests.tiers import slow_after


class CheckedReplay(Replay):
    """Compares the reports of each entry with the content that readers see before and after it."""

    def __init__(self) -> None:
        super().__init__()
        self.reported: set[str] = set()
        self.change_count = 0
        self._contents: dict[str, tuple[int, int, bytes]] = {}
        self.machine.set_content_listener(self)

    def on_state_replaced(self) -> None:
        self.reported |= {*self._contents, *self.machine.registry.spaces.uids}

    def on_content_changed(self, name: str) -> None:
        self.reported.add(name)

    def on_entry_applied(self, *, has_bulk_rollback: bool) -> None:
        versions = self.machine.version_reader
        if has_bulk_rollback:
            names = {versions.name_of(uid) for uids in versions.awaiting_rollback("") for uid in uids}
            self.reported |= names - {None}

    def apply_raw(self, raw, steps=None):
        self.reported = set()
        outcomes = super().apply_raw(raw, steps)
        versions = self.machine.version_reader
        states = [versions.peek_live(name) for name in self.machine.registry.names_from("", "")]
        contents = {state.space: (state.uid, state.lvc, state.read(0, min(state.size, 8192))) for state in states}
        changed = {name for name, _ in contents.items() ^ self._contents.items()}
        assert changed <= self.reported, f"entry {self.index}"
        for name in changed & contents.keys() & self._contents.keys():
            assert contents[name][:2] != self._contents[name][:2], "a version must identify its content"
        self.change_count += len(changed)
        self._contents = contents
        return outcomes


@pytest.mark.parametrize("seed", slow_after(2, range(60)))
@pytest.mark.parametrize("log_type", [RandomLog, IdleLog])
def test_every_change_of_a_random_log_is_reported(log_type, seed):
    replay = CheckedReplay()
    log_type(seed, replay=replay).start().add(250)
    assert replay.change_count > 20
