"""A file in `kept/` stays only while a record names it."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2ptrain.daemon.kept import store
from p2ptrain.home import kept
from p2ptrain.home.kept import Fetched, Held, RunProgress
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.succession import KeptCopy
from p2ptrain.net.blobs.chunks import reserved
from p2ptrain.protocol.messages import Offer, Piece

BLOBS = [letter * 64 for letter in "abc"]


def folder_with(path, *blobs):
    folder = SwarmFolder(path)
    folder.kept.mkdir(exist_ok=True)
    for blob in blobs:
        (folder.kept / blob).write_bytes(b"w")
    return folder


def fetched(blob):
    return Fetched(Held(1, RunProgress(), (Piece(blob, 1),)), "ann", 0.0)


def copy_of(blob):
    return [KeptCopy(Offer(blob, 1, 0.5))]


@given(st.lists(st.tuples(st.sampled_from(["copy", "final", "accept", "refuse"]), st.sampled_from(BLOBS))))
def test_the_files_are_those_that_the_records_name(tmp_path_factory, steps):
    path, named = tmp_path_factory.mktemp("swarm"), {}
    for step, blob in steps:
        folder = folder_with(path, blob)
        if step in ("copy", "final"):  # the daemon's
            kept.store_copies(folder, copy_of(blob)) if step == "copy" else kept.store_final(folder, blob)
            kept.release(folder, kept.files(folder))
        else:
            kept.store_offered(folder, fetched(blob))
            kept.accept(folder, fetched(blob)) if step == "accept" else kept.refuse(folder)
        named |= {} if step == "refuse" else {step: blob}
        assert kept.files(folder) == set(named.values())


def test_a_command_leaves_a_file_that_the_daemon_has_yet_to_name(tmp_path):
    folder = folder_with(tmp_path, *BLOBS[:2])
    kept.accept(folder, fetched(BLOBS[0]))
    kept.forget_accepted(folder)
    assert kept.files(folder) == {BLOBS[1]}


def test_a_copy_whose_file_has_gone_does_not_replace_the_last(tmp_path):
    folder = folder_with(tmp_path, BLOBS[0])
    kept.store_copies(folder, copy_of(BLOBS[0]))
    with pytest.raises(FileNotFoundError):
        kept.store_copies(folder, copy_of(BLOBS[1]))
    assert kept.copies(folder) == copy_of(BLOBS[0])


def test_files_stay_while_a_record_cannot_be_read_but_not_for_a_damaged_one(tmp_path):
    folder = folder_with(tmp_path, *BLOBS)
    (folder.kept / "index").mkdir()
    kept.release(folder, BLOBS)
    assert kept.files(folder) == set(BLOBS)
    (folder.kept / "index").rmdir()
    (folder.kept / "index").write_bytes(b"\xc1")
    kept.release(folder, BLOBS)
    assert not kept.files(folder)


async def test_two_that_want_one_file_share_its_download_and_it_stays_while_either_needs_it(
    tmp_path, monkeypatch
):
    folder, downloads = folder_with(tmp_path), []

    async def download(_, __, blob, ___, place, ____):
        with reserved(place, blob):
            downloads.append(blob)
            await asyncio.sleep(0)
            (place / blob).write_bytes(b"w")

    async def use(turns):
        async with files.holding(None, [], Piece(BLOBS[0], 1)):
            for _ in range(turns):
                await asyncio.sleep(0)
            return kept.files(folder)

    monkeypatch.setattr(store, "download", download)
    files = store.Store(folder)
    assert await asyncio.gather(use(0), use(5)) == [{BLOBS[0]}] * 2
    assert (downloads, kept.files(folder)) == ([BLOBS[0]], set())
