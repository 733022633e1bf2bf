"""After a kill at any moment, an arena recovers its last snapshot and an intact snapshot ring."""

import multiprocessing
import os
import random
from pathlib import Path

import pytest

from lastgood.arena import LocalArena, Settings
from tests.system import arena_child
from tests.system.arena_child import PAGE, PAGES, RING, Model

# Each child is a fork of a process that has imported all it needs: hundreds of kills instead of dozens.
CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload([arena_child.__name__])
SETTINGS = {"ring": RING, "ring_bytes_max": RING * PAGES * PAGE}


def run_and_kill(path: str, seed: int, done: int, steps: int) -> int:
    """The last step that the child said it had done, after it was killed in the middle of something."""
    listen, told = CONTEXT.Pipe(duplex=False)
    child = CONTEXT.Process(target=arena_child.serve, args=(path, seed, done, told))
    child.start()
    told.close()
    said = b""
    while len(said) < 4 * steps:
        piece = os.read(listen.fileno(), 4 * steps - len(said))
        assert piece, "the child ended by itself"
        said += piece
    child.kill()
    while piece := os.read(listen.fileno(), 65536):
        said += piece
    child.join()
    listen.close()
    return int.from_bytes(said[-4 - len(said) % 4 :][:4], "big")


def states(arena: LocalArena) -> list[tuple[int, bytes]]:
    """What is in the ring, oldest first, by rolling back through it; the arena is left at the newest's copy."""
    kept = arena.snapshots()
    found = []
    for snapshot in kept:
        arena.rollback(snapshot)
        found.append((int(snapshot.label[1:]) if snapshot.label else 0, bytes(arena.memory)))
    return found[::-1]


def check_kills(folder: Path, seed: int, kills: int) -> None:
    """Kills a child again and again; each one goes on with what the one before left."""
    chance = random.Random(seed)
    for round_number in range(kills):
        path = folder / f"arena-{round_number}"
        done = run_and_kill(str(path), seed + round_number, 0, chance.randrange(1, 300))
        model = Model()
        coming = arena_child.steps(seed + round_number)
        for _ in range(done):
            model.do(next(coming))
        before = list(model.kept)
        model.do(next(coming))
        arena = LocalArena(PAGES * PAGE, Settings(path=str(path), **SETTINGS))
        newest = bytes(arena.memory)
        found = states(arena)
        arena.close()
        assert found[-1][1] == newest
        # Nothing that was answered is lost; what was under way happened or did not; the oldest may have made room.
        allowed = [kept[at:] for kept in (before, model.kept) for at in (0, 1) if len(kept) > at]
        assert found in allowed, [number for number, _ in found]


def test_arena_recovers_after_random_kills(tmp_path: Path) -> None:
    check_kills(tmp_path, 1, 6)


@pytest.mark.slow
def test_arena_recovers_after_300_random_kills(tmp_path: Path) -> None:
    check_kills(tmp_path, 1000, 300)


def test_same_arena_recovers_across_repeated_kills(tmp_path: Path) -> None:
    """Each child continues from the files of its killed predecessor, and the snapshots must match the model."""
    path, done, model = str(tmp_path / "arena"), 0, Model()
    coming = arena_child.steps(7)
    for _ in range(5):
        said = run_and_kill(path, 7, done, 60)
        while done < said:
            model.do(next(coming))
            done += 1
        arena = LocalArena(PAGES * PAGE, Settings(path=path, **SETTINGS))
        kept = [int(snapshot.label[1:]) if snapshot.label else 0 for snapshot in reversed(arena.snapshots())]
        if kept[-1] != model.kept[-1][0]:  # one more had happened, which need not have changed a byte
            model.do(next(coming))
            done += 1
        assert bytes(arena.memory) == model.kept[-1][1]
        numbers = [number for number, _ in model.kept]
        assert kept == numbers[-len(kept) :] and len(kept) >= len(numbers) - 1
        model.kept = model.kept[-len(kept) :]
        arena.close()
