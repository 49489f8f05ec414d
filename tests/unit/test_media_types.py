"""Accept, Content-Type and charsets."""

import pytest

from zcluster.base.media_types import decode_text, parse_content_type, preferred

JSON = "application/json"
PNG = "image/png"


@pytest.mark.parametrize(
    ("accept", "expected"),
    [
        (None, JSON),
        ("*/*", JSON),
        ("IMAGE/PNG", PNG),
        ("text/html, , image/png ; q=0.5", PNG),
        ("image/*, */*", PNG),
        ("image/png, application/json", JSON),
        ("image/png;q=0.9, */*", JSON),
        ("*/*, application/json;Q=0", PNG),
        ("image/*, image/png;q=0", None),
        ('text/html;note="a, image/png"', None),
    ],
)
def test_the_most_precise_range_gives_an_offer_its_weight(accept, expected):
    assert preferred(accept, [JSON, PNG]) == expected


@pytest.mark.parametrize("charset", ["UTF-8", "utf-8", "ISO-8859-15", "windows-1252", "UTF-16", "utf-16be", "gb18030"])
def test_text_is_read_in_its_charset(charset):
    content_type = parse_content_type(f'text/plain; charset="{charset}"')
    assert decode_text("thé €".encode(charset), content_type.charset) == "thé €"


@pytest.mark.parametrize("name", ["zlib", "base64", "punycode", "unicode_escape", "utf-7", "tea"])
def test_a_codec_that_is_no_charset_is_unknown(name):
    with pytest.raises(LookupError):
        decode_text(b"tea", name)


@pytest.mark.parametrize("label", ["ISO-8859-1", "latin1", "windows-1252", "US-ASCII"])
def test_utf8_stays_utf8_under_a_default_label(label):
    assert decode_text("Zoë".encode(), label) == decode_text("Zoë".encode("utf-8-sig"), label) == "Zoë"


def test_other_bytes_and_other_labels_follow_the_label():
    assert decode_text(b"Zo\xeb", "ISO-8859-1") == "Zoë"
    assert decode_text("ë".encode(), "ISO-8859-15") == "Ã«"
