"""Converts the TTL of a space between its forms: Python values, the text of the API, and milliseconds."""

from datetime import timedelta
from math import ceil
from typing import Final

from lastgood.api.durations import parse_duration_ms

NEVER: Final = "never"
TTL_MS_MAX: Final = 10**12  # about 31 years, which refuses a Unix time that is given as seconds

type Ttl = timedelta | float | str | None
"""A lifetime: a timedelta, a number of seconds, text with a unit such as "30m", or None for a permanent space."""


def parse_ttl_ms(text: str | None) -> int | None:
    """Returns None for a permanent space. Raises ValueError."""
    if text is None or text == NEVER:
        return None
    ttl_ms = parse_duration_ms(text)
    if ttl_ms is None or not 1 <= ttl_ms <= TTL_MS_MAX:
        raise ValueError(
            f"invalid ttl {text!r:.80}: expected a duration with a unit, such as 30m, from 1ms to 1000000000s, or never"
        )
    return ceil(ttl_ms)


def ttl_text(ttl: Ttl) -> str:
    """Returns the form that requests carry. Raises TypeError or ValueError."""
    if ttl is None:
        return NEVER
    if isinstance(ttl, str):
        parse_ttl_ms(ttl)
        return ttl
    if isinstance(ttl, bool) or not isinstance(ttl, timedelta | int | float):
        raise TypeError(f"ttl must be a timedelta, a number of seconds, text such as '30m' or None, not {ttl!r:.80}")
    ttl_ms = 1000 * (ttl.total_seconds() if isinstance(ttl, timedelta) else ttl)
    if not 1 <= ttl_ms <= TTL_MS_MAX:  # also true for NaN
        raise ValueError(f"invalid ttl {ttl!r:.80}: expected 0.001 to 1e9 seconds from now, or None for no deadline")
    return f"{round(ttl_ms)}ms"


def needs_ttl_text(name: str) -> str:
    """Explains the refusal of a put that would replace a state with a deadline."""
    return (
        f"space {name!r} has a deadline, so a put needs a ttl: pass `ttl` to set a new deadline, or `ttl=None` "
        "(`never` in HTTP and commands) to remove it. To keep it, use `change`, or save without `create`"
    )
