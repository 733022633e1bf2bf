"""Words the refusal of a time that has not come yet, for the SDK's errors and for the commands."""

from datetime import datetime


def future_time_text(time: datetime, now: datetime) -> str:
    """Explains in the local time zone why a time is refused. The user may have read it from a clock in another zone."""
    time, now = time.astimezone(), now.astimezone()
    return (
        f"{time:%Y-%m-%d %H:%M} is in the future; the current time is {now:%Y-%m-%d %H:%M %Z (UTC%:z)}. For another "
        f"day or time zone, use a form such as 'yesterday {time:%H:%M}' or {time:%Y-%m-%dT%H:%M}+02:00"
    )
