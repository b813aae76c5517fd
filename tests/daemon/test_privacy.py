"""A member's files reach nobody unless it shares them, as SECURITY.md promises."""

import gzip
import zlib
from contextlib import suppress

import pytest

from lab.own_files import own_cache, story, write_story  # noqa: F401
from tests.cli.short_runs import TINY

pytestmark = [pytest.mark.usefixtures("forked_trainers"), pytest.mark.filterwarnings("ignore")]

SECRET = "the key is under the third stone"


def holds_the_secret(home):
    """The journal has every message that arrived, and the other files every download."""
    for file in filter(lambda path: path.is_file(), home.home.rglob("*")):
        content = file.read_bytes()
        for unpack in (bytes, zlib.decompress, gzip.decompress):
            with suppress(zlib.error, OSError):
                if SECRET.encode() in unpack(content):
                    return True
    return False


@pytest.mark.thorough
@pytest.mark.parametrize("is_shared", [False, True], ids=["own files", "shared"])
def test_text_reaches_another_member_only_if_it_is_shared(homes, tmp_path, is_shared):
    founder, friend = homes("founder"), homes("friend")
    (mine := tmp_path / "mine.txt").write_text(story().replace("\n", f" {SECRET}\n"), "utf-8")
    founder.found("--data", mine, *TINY, "--yes", *["--share-data"] * is_shared, task="text")
    founder.start()
    theirs = () if is_shared else ("--data", write_story(tmp_path / "theirs.txt"))
    assert friend.call("join", founder.invite(), "--yes", *theirs).code == 0
    friend.start()
    friend.until(lambda status: status.node.step > 40 and status.bytes_received > 100_000, "no exchange", 120)
    friend.stop()
    assert holds_the_secret(friend) == is_shared
