"""Times of day on the day when the clocks are put forward."""

import time
from datetime import datetime

import pytest

from lastgood.errors import BadRequest
from lastgood.moments import parse_time_expression


def test_time_that_will_be_skipped_today_means_yesterday() -> None:
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            assert (
                parse_time_expression("02:30", datetime(2026, 3, 29, 1).astimezone())
                == datetime(2026, 3, 28, 2, 30).astimezone()
            )
            with pytest.raises(BadRequest, match="does not exist"):
                parse_time_expression("02:30", datetime(2026, 3, 29, 4).astimezone())
    finally:
        time.tzset()
