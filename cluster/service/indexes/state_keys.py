"""Pins the current states of spaces and computes their keys, without occupying the event loop for long."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from lastgood.encoding.frame import FIXED_HEADER_BYTES
from lastgood.encoding.layout import small
from lastgood_server.cluster.sandbox.index_keys import Key
from lastgood_server.cluster.sandbox.indexed_states import keys_on_loop
from lastgood_server.cluster.sandbox.tasks import IndexKeys
from lastgood_server.cluster.sandbox.where import Path
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.responses import unwrap
from lastgood_server.cluster.service.rollback.searches import SearchSandbox, SearchWorker, UnreadableStateError
from lastgood_server.cluster.service.saved.contents import CONTENT_BYTES_MAX, StoredState, is_state_header
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.reads.pinned import SmallSpace

SLICE_S: Final = 0.001  # work for an index yields to the event loop after this time
TASK_BYTES_MAX: Final = 1 << 20  # a task of the sandbox ends with the state that reaches this total
REST_S: Final = 0.001  # the pause between two slices while the node is busy
BUSY_S: Final = 0.1  # the node counts as busy for this long after it has applied an entry


class StateKeys:
    """The access to states that all indexes of a node share. Event loop only."""

    def __init__(self, reads: Reads, new_sandbox: Callable[[], SearchSandbox], *, machine: StateMachine) -> None:
        self._reads = reads
        self._worker = SearchWorker(new_sandbox)
        self._machine = machine
        self._versions = machine.version_reader
        self._turn = asyncio.Lock()
        self._task_slot = asyncio.Lock()  # bounds the contents that are in memory
        self._applied_index = 0
        self._busy_until_s = 0.0

    def close(self) -> None:
        for sandbox in self._worker.sandboxes:
            sandbox.close()

    async def take_turn(self, *, is_urgent: bool) -> None:
        """Waits until the next slice may run. All indexes together run one slice per iteration of the event loop.

        A save needs several iterations, so slices that no listing waits for leave some of them free.
        """
        now_s = asyncio.get_running_loop().time()
        if self._applied_index != self._machine.applied_index:
            self._applied_index = self._machine.applied_index
            self._busy_until_s = now_s + BUSY_S
        async with self._turn:
            await asyncio.sleep(REST_S if now_s < self._busy_until_s and not is_urgent else 0)

    def pin(self, name: str) -> StoredState | None:
        """Returns None if there is no such space. Call it behind the barrier."""
        if (small_space := self._versions.read_small(name)) is not None:
            return small_space
        return None if self._versions.uid_of(name) is None else unwrap(self._versions.pin_live(name, freeze=True))

    async def compute(self, states: Sequence[StoredState], paths: Sequence[Path]) -> list[list[Key]]:
        """Returns the key of each path in each state. Raises ProblemError, or the errors of corrupt data."""
        now = asyncio.get_running_loop().time
        until_s = now() + SLICE_S
        no_keys: list[Key] = [None] * len(paths)
        all_keys: list[list[Key]] = []
        for_sandbox = []  # indexes in `states`
        for state in states:
            if isinstance(state, SmallSpace):
                head = state.content
            else:
                head_bytes = state.size if state.size <= small.BYTES_MAX else FIXED_HEADER_BYTES
                head = await self._reads.read_piece(state, 0, head_bytes)
            keys = keys_on_loop(head, paths)
            if keys is None and is_state_header(head) and state.size <= CONTENT_BYTES_MAX:
                for_sandbox.append(len(all_keys))
            all_keys.append(keys or no_keys)
            if now() >= until_s:
                await self.take_turn(is_urgent=True)
                until_s = now() + SLICE_S
        while for_sandbox:
            async with self._task_slot:
                contents: dict[int, bytes] = {}
                task_bytes = 0
                while for_sandbox and task_bytes < TASK_BYTES_MAX:
                    index = for_sandbox.pop()
                    state = states[index]
                    contents[index] = (
                        state.content if isinstance(state, SmallSpace) else await self._reads.content(state)
                    )
                    task_bytes += state.size
                for index, keys in zip(contents, await self._in_sandbox([*contents.values()], paths), strict=True):
                    all_keys[index] = keys
        return all_keys

    async def _in_sandbox(self, contents: list[bytes], paths: Sequence[Path]) -> list[list[Key]]:
        try:
            response = await self._worker.do(IndexKeys(contents, [path.text for path in paths]))
        except UnreadableStateError:
            # One value cannot be read, which must not hide the others. A timeout says nothing about a state.
            if len(contents) > 1:
                return [keys for content in contents for keys in await self._in_sandbox([content], paths)]
            if len(paths) > 1:
                return [[(await self._in_sandbox(contents, [path]))[0][0] for path in paths]]
            return [[None]]
        return msgspec.msgpack.decode(response, type=list[list[bytes | None]])
