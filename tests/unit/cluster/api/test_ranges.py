"""Parsing of byte ranges and entity tags (RFC 9110), and of durations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lastgood_server.cluster.answer import Answer, parse_wait_ms, rfc3339
from lastgood_server.cluster.service.reading import etags
from lastgood_server.cluster.service.reading.ranges import BadRange, Span, parse_range, select_span


def naive(size, first, last):
    """The positions of a range, one by one."""
    if first is None:
        return [position for position in range(size) if position >= size - last]
    return [position for position in range(size) if position >= first and (last is None or position <= last)]


@given(
    size=st.integers(0, 12),
    first=st.none() | st.integers(0, 15),
    last=st.none() | st.integers(0, 15),
)
def test_range_selection_matches_reference_model(size, first, last):
    if first is None and last is None:
        return
    header = f"bytes={'' if first is None else first}-{'' if last is None else last}"
    if first is not None and last is not None and last < first:
        with pytest.raises(BadRange):
            select_span(size, range_header=header, offset=None, length=None)
        return
    span = select_span(size, range_header=header, offset=None, length=None)
    wanted = naive(size, first, last)
    if size == 0:
        assert span == Span(0, 0, 200)
    elif wanted:
        assert span == Span(wanted[0], wanted[-1] + 1, 206)
    else:
        assert isinstance(span, Answer)
        assert (span.status, span.headers) == (416, {"Content-Range": f"bytes */{size}"})


@given(size=st.integers(0, 12), offset=st.none() | st.integers(0, 15), length=st.none() | st.integers(0, 15))
def test_offset_and_length_match_slicing(size, offset, length):
    span = select_span(size, range_header=None, offset=offset, length=length)
    start = offset or 0
    if start > size:
        assert isinstance(span, Answer)
        assert span.status == 416
    else:
        whole = bytes(range(size))
        stop = None if length is None else start + length
        assert whole[span.start : span.stop] == whole[start:stop]
        assert span.status == 200


@pytest.mark.parametrize(
    "header", ["", "bytes", "bytes=", "bytes=-", "bytes=1", "bytes=1-2,x", "bytes=1-2,", "bytes=+1-2", "bytes=1-2x"]
)
def test_malformed_range_is_rejected(header):
    with pytest.raises(BadRange):
        parse_range(header)


@pytest.mark.parametrize("header", ["bytes=0-1,3-4", "bytes=0-0, -1", "lines=1-2", "lines=x"])
def test_multiple_ranges_and_unknown_units_select_everything(header):
    assert select_span(9, range_header=header, offset=None, length=None) == Span(0, 9, 200)


@given(st.text(max_size=20))
def test_arbitrary_text_does_not_crash_parsers(text):
    try:
        parse_range(text)
    except BadRange:
        pass
    etags.parse_live(text)
    assert etags.if_match_holds(text, '"1-2-3"') in (True, False)
    try:
        parse_wait_ms(text)
    except ValueError:
        pass


def test_live_etag_is_parsed_even_if_a_proxy_modified_it():
    tag = etags.live_etag(7, 9, 12)
    assert tag == '"7-9-12"'
    assert etags.parse_live(tag) == [(7, 9, 12)]
    assert etags.parse_live('"7-9-11", W/"7-9-10" ,"a","7-9-12"') == [(7, 9, 11), (7, 9, 10), (7, 9, 12)]
    for compressed in ('W/"7-9-12"', '"7-9-12-gzip"', '"7-9-12--gzip"', 'W/"7-9-12-zstd"', '"7-9-12-br"'):
        assert etags.parse_live(compressed) == [(7, 9, 12)], compressed
        assert not etags.if_none_match_holds(compressed, tag) and not etags.if_match_holds(compressed, tag)
    for other in ("7-9-12", '"7-9-12-13"', '"7-9"', '"abc"', "*"):
        assert etags.parse_live(other) == [], other


@pytest.mark.parametrize(
    ("header", "good"),
    [
        ("*", True),
        ('"a"', True),
        ('W/"a"', True),
        ('"a", W/"b" , ""', True),
        ("a", False),
        ('"a" "b"', False),
        ('"a",', True),
        (',"a" , ,"b"', True),
        (",", False),
        ("", False),
        ('*, "a"', False),
    ],
)
def test_tag_list_syntax_is_validated(header, good):
    assert etags.is_tag_list(header) is good


def test_missing_resource_fails_if_match_and_passes_if_none_match():
    assert not etags.if_match_holds("*", None)
    assert etags.if_none_match_holds("*", None)


@pytest.mark.parametrize(("text", "ms"), [("0s", 0), ("500ms", 500), ("10s", 10_000), ("10m", 600_000), ("1us", 1)])
def test_wait_is_parsed_to_milliseconds(text, ms):
    assert parse_wait_ms(text) == ms


@pytest.mark.parametrize("text", ["", "1", "s", "1h", "-1s", "1m30", "+1s", "1M", "601s", "11m", "1s\n", "١s"])
def test_invalid_wait_is_rejected(text):
    with pytest.raises(ValueError, match="wait is"):
        parse_wait_ms(text)


def test_times_are_rfc_3339_in_utc_with_milliseconds():
    assert rfc3339(0) == "1970-01-01T00:00:00.000Z"
    assert rfc3339(1_700_000_000_007) == "2023-11-14T22:13:20.007Z"
    assert rfc3339(None) is None
