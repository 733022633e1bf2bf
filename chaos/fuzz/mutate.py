"""Reproducible random mutations of inputs, for tests and for machines without a coverage-guided fuzzer."""

import random
from collections.abc import Iterator, Sequence
from typing import Final

BOUNDARY_VALUES: Final = (
    0,
    1,
    0x7F,
    0x80,
    0xFF,
    0x7FFF,
    0x8000,
    0xFFFF,
    0x7FFFFFFF,
    0x80000000,
    0xFFFFFFFF,
    (1 << 63),
    (1 << 64) - 1,
)
INPUT_BYTES_MAX: Final = 1 << 14


def mutations(corpus: Sequence[bytes], rng: random.Random, count: int) -> Iterator[bytes]:
    """Yields `count` inputs from the corpus, with one to four mutations each."""
    for _ in range(count):
        buffer = bytearray(rng.choice(corpus)) if corpus else bytearray()
        for _ in range(rng.randint(1, 4)):
            _mutate_once(buffer, corpus, rng)
        yield bytes(buffer[:INPUT_BYTES_MAX])


def _mutate_once(buffer: bytearray, corpus: Sequence[bytes], rng: random.Random) -> None:
    start = rng.randint(0, len(buffer))
    stop = min(len(buffer), start + rng.choice((1, 1, 2, 4, 8, 32)))
    kind = rng.randrange(7)
    if kind == 0 and start < len(buffer):  # Flip a bit.
        buffer[start] ^= 1 << rng.randrange(8)
    elif kind == 1:  # Overwrite a range.
        buffer[start:stop] = rng.randbytes(stop - start)
    elif kind == 2:  # Delete a range.
        del buffer[start:stop]
    elif kind == 3:  # Duplicate a range.
        buffer[start:start] = buffer[start:stop] * rng.randint(1, 4)
    elif kind == 4:  # Write an extreme integer.
        width = rng.choice((1, 2, 4, 8))
        boundary_value = rng.choice(BOUNDARY_VALUES) & ((1 << 8 * width) - 1)
        buffer[start : start + width] = boundary_value.to_bytes(width, rng.choice(("big", "little")))
    elif kind == 5 and corpus:  # Splice in the end of another input.
        other_input = rng.choice(corpus)
        other_start = rng.randint(0, len(other_input))
        buffer[start:] = other_input[other_start:]
    else:  # Insert random bytes.
        buffer[start:start] = rng.randbytes(rng.randint(1, 8))
