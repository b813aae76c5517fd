"""Peer ids, blob ids, and sanitising text from peers."""

import pytest

from p2ptrain.protocol.limits import BLOB_CHUNK_BYTES, NAME_CHARS_MAX
from p2ptrain.protocol.types import (
    OWN,
    PeerId,
    Ref,
    blob_id,
    chunk_count,
    chunk_digest,
    clean,
    hash_blob,
    is_blob,
    peer_from_text,
    peer_text,
    short,
)
from tests.helpers import blob, peer


def test_a_peer_id_round_trips() -> None:
    for who in (peer(0), peer(2**256 - 1), PeerId(bytes(range(32)))):
        assert peer_from_text(peer_text(who)) == who
        assert peer_text(who).startswith(short(who))
        assert len(peer_text(who)) == 52


@pytest.mark.parametrize("text", ["", "a" * 51, "a" * 53, "1" * 52, "ä" * 52, "a" * 51 + "\n"])
def test_an_invalid_peer_id_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        peer_from_text(text)


def test_blobs_and_slots_are_distinguished() -> None:
    assert is_blob(blob(7))
    assert not is_blob(OWN)
    assert not is_blob(Ref("mix"))


SIZES = [1, BLOB_CHUNK_BYTES - 1, BLOB_CHUNK_BYTES, BLOB_CHUNK_BYTES + 1]


@pytest.mark.parametrize("size", SIZES)
def test_a_blob_id_can_be_built_chunk_by_chunk(size: int) -> None:
    data = bytes(number % 251 for number in range(1000)) * (size // 1000 + 1)
    data = data[:size]
    chunks = [data[at : at + BLOB_CHUNK_BYTES] for at in range(0, size, BLOB_CHUNK_BYTES)]
    assert len(chunks) == chunk_count(size)
    assert hash_blob(data) == hash_blob(memoryview(data)) == blob_id(size, map(chunk_digest, chunks))
    assert is_blob(hash_blob(data))


def test_a_blob_id_depends_on_the_size_and_every_chunk() -> None:
    one, other = chunk_digest(b"1"), chunk_digest(b"2")
    names = [blob_id(2, [one, other]), blob_id(2, [other, one]), blob_id(3, [one, other]), blob_id(2, [one])]
    assert len(dict.fromkeys(names)) == len(names)


def test_blob_ids_are_stable() -> None:
    assert hash_blob(b"p2ptrain") == "297d6e03fff07ffaa7ba59f00e32c73fa39de71ec13059d517fe8e58a75bd82d"


pytestmark = pytest.mark.attack

TRICKS = {
    "an escape sequence": "\x1b[2J\x1b]0;title\x07",
    "a C1 control sequence": "\x9b31m",
    "a line break": "one\r\ntwo",
    "a bidi override": "safe\u202egpj.exe",
    "a bidi isolate": "\u2066\u2069",
    "zero width characters": "a\u200bb\u200dc\ufeff",
    "a soft hyphen": "a\u00adb",
    "a private character": "\ue000",
    "half a surrogate": "\ud800",
    "a line separator": "\u2028\u2029",
    "a tag character": "\U000e0041",
    "no character at all": "\uffff",
}


@pytest.mark.parametrize("text", TRICKS.values(), ids=TRICKS)
def test_unprintable_characters_are_replaced(text: str) -> None:
    assert clean(text).isprintable()
    assert "·" in clean(text)


@pytest.mark.parametrize("text", ["anna's PC", "Вася", "東京", "Zoë 🦙", "[red]markup[/red]"])
def test_ordinary_names_stay_as_they_are(text: str) -> None:
    assert clean(text) == text


def test_text_is_normalised() -> None:
    assert clean("Zoe\u0308") == clean("Zo\u00eb") == "Zo\u00eb"


def test_a_long_text_is_cut() -> None:
    assert clean("x" * 10_000) == "x" * NAME_CHARS_MAX
    assert len(clean("\ufdfa" * 10_000, 200)) == 200
