"""Folders of the first protocol of `diloco`. Certificates expire, so their keys are new."""

import shutil
from pathlib import Path

import msgspec
from msgspec.structs import replace

from p2ptrain.migrations import folder as migration
from p2ptrain.net.admission.succession import KeptCopy
from p2ptrain.protocol.messages import Offer

PAIR = Path(__file__).parents[1] / "released" / "880efb69-diloco.zip"
"""The checkpoints and blobs of a pair that 0.2.1 stopped in the middle of its rounds, without keys."""


def unnumbered(folder):
    (folder.path / migration.FILE).unlink()
    return folder


def contents(folder):
    files = (one for one in folder.path.rglob("*") if one.is_file() and one.suffix != ".lock")
    return {one.relative_to(folder.path): one.read_bytes() for one in files}


def found(place, founder):
    """Create a swarm with the recorded manifest, and unpack the members' files into `place`."""
    shutil.unpack_archive(PAIR, place / "released")
    founder.found(task="digits")
    folder = founder.folder
    signed = (place / "released" / "manifest").read_bytes()
    signature = folder.need_root().sign_manifest(signed)
    folder.save_record(replace(folder.record(), manifest=signed, manifest_signature=signature))
    return folder


def put_files(place, name, folder):
    shutil.copytree(place / "released" / name, folder.path, dirs_exist_ok=True)
    return unnumbered(folder)


def first_pair(place, founder):
    return put_files(place, "founder", found(place, founder))


def keep(folder, *files):
    """Store copies as a server did, the best last."""
    folder.kept.mkdir(exist_ok=True)
    copies = []
    for at, file in enumerate(files):
        shutil.copy(file, folder.kept)
        copies.append(KeptCopy(Offer(file.name, file.stat().st_size, 1 / (at + 1)), bytes([at]) * 32))
    (folder.kept / "index").write_bytes(msgspec.msgpack.encode(copies))
    return unnumbered(folder)


def best_weights(place):
    return [next((place / "released" / name / "blobs").glob("?" * 64)) for name in ("friend", "founder")]


def first_server(place, server):
    return keep(found(place, server), *best_weights(place))
