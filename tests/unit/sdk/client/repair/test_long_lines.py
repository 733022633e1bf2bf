"""A long response loses its steps and nothing else, regardless of how it is divided into pieces."""

import json

from hypothesis import given
from hypothesis import strategies as st

from lastgood.client.repair.long_lines import LineBuffer

TEXTS = st.text('"\\[]{},:é', max_size=6) | st.sampled_from(["steps", '{"steps":['])
VALUES = st.recursive(
    st.integers() | TEXTS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3)
)


@given(st.data(), VALUES, st.lists(VALUES, max_size=3), st.integers(1, 40), st.sampled_from([(",", ":"), (", ", ": ")]))
def test_only_the_top_level_steps_are_removed(draws, now, steps, piece_bytes, separators):
    members = {"space": "a", "now": now, "after": {"steps": [now]}, 'my "steps': [1], "steps": steps}
    answer = dict(draws.draw(st.permutations([*members.items()])))
    raw, line = (
        json.dumps(answer, separators=separators, ensure_ascii=False).encode(),
        LineBuffer(unfiltered_bytes_max=9),
    )
    for start in range(0, len(raw), piece_bytes):
        line.add(raw[start : start + piece_bytes])
    assert json.loads(line.content()) == answer | {"steps": []}
