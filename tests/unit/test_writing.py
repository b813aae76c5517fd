"""The two ways to write a file, and the list of the code that may write in another."""

import ast
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import p2ptrain
from p2ptrain import _cache, _files

SOURCE = Path(p2ptrain.__file__).parent

OTHER_WAYS = {
    "the two ways themselves": "_files.py _cache.py",
    "a seal follows": """tasks/_table/cache.py
        tasks/_data/records/collection.py tasks/_data/tokens/documents.py tasks/_data/tokens/examples.py
        tasks/_data/tokens/remembering.py tasks/loaders/archives.py tasks/loaders/download.py""",
    "it grows, and its reader stops at damage": "daemon/storage/journal.py tasks/_data/tokens/corpus.py",
    "a hash names it or is in it, and is checked": """net/blobs/chunks.py net/blobs/pull.py scripts/link.py
        tasks/_data/storage/cache.py trainer/_diloco/pieces.py trainer/swarm_files.py trainer/weights/blobs.py
        trainer/weights/checkpoint.py""",
    "in a staging folder, which is synced as a whole": """_operations/results/exporting.py tasks/text.py
        _operations/swarms/stages.py tasks/_table/export.py tasks/gguf_export/__init__.py
        trainer/_older_readers.py trainer/export_files.py trainer/loop/result.py""",
    "it is of no use once the process has ended": """_bench/local_swarm.py _bench/text.py
        migrations/earlier_files.py migrations/first_corpus.py migrations/text.py
        daemon/service.py net/trust/tls.py trainer/weights/store.py
        tasks/_data/records/record_files.py tasks/gguf_export/_outlook.py""",
    "a log, or a note that the disk is full": """cli/_common/streams.py cli/_everyday/background.py
        cli/_everyday/pair_server.py daemon/daemon.py""",
    "a command's output, which may be a pipe or must overwrite nothing": """_operations/results/sorting.py
        cli/_common/output.py cli/_everyday/status.py cli/_results/credit.py cli/_results/predictions.py
        cli/_results/report/__init__.py cli/_tasks/demo.py cli/_tasks/task.py""",
    "/proc": "daemon/processes.py trainer/training/memory.py",
}

CALLS = {
    "write_bytes",
    "write_text",
    "touch",
    "tofile",
    "save_file",
    "copyfile",
    "copytree",
    "mkstemp",
    "rename",
}


def writes(node):
    if not isinstance(node, ast.Call):
        return False
    name = getattr(node.func, "attr", getattr(node.func, "id", ""))
    modes = [
        one.value
        for one in (*node.args, *(each.value for each in node.keywords))
        if isinstance(one, ast.Constant)
    ]
    opens_to_write = name == "open" and any(one in ("w", "wb", "wb+", "a", "ab", "x", "xb") for one in modes)
    return (
        name in CALLS
        or opens_to_write
        or ast.unparse(node.func) in ("_system.move", "_system.move_blob", "os.replace")
    )


def unguarded_writes(node):
    """Yield the writes outside a block that `_files.py` or `_cache.py` completes."""
    if isinstance(node, ast.With) and any(
        guard in ast.unparse(one)
        for one in node.items
        for guard in ("_files.new_version(", "_cache.storing(")
    ):
        return
    if writes(node):
        yield node
    for child in ast.iter_child_nodes(node):
        yield from unguarded_writes(child)


def test_new_code_writes_in_one_of_the_two_ways():
    found = {
        file.relative_to(SOURCE).as_posix()
        for file in SOURCE.rglob("*.py")
        if any(unguarded_writes(ast.parse(file.read_bytes())))
    }
    assert found == {name for names in OTHER_WAYS.values() for name in names.split()}, (
        "use _files.py or _cache.py"
    )


@given(st.binary(max_size=200), st.data())
def test_a_cached_file_that_was_cut_zeroed_or_changed_counts_as_missing(tmp_path_factory, content, data):
    file = tmp_path_factory.mktemp("cache") / "entry"
    _cache.store(file, content)
    assert _cache.load(file) == content
    stored = file.read_bytes()
    at = data.draw(st.integers(0, len(stored) - 1))
    for harmed in (stored[:at], bytes(len(stored)), stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :]):
        file.write_bytes(harmed)
        assert (_cache.load(file), _cache.is_whole(file)) == (None, False)


@pytest.mark.parametrize("size", [100, 20_000_000])
def test_a_seal_breaks_with_any_of_its_files(tmp_path, size):
    file, seal = tmp_path / "text", tmp_path / "seal"
    file.write_bytes(b"x" * size)
    _cache.seal(seal, [file], b"note")
    assert _cache.unseal(seal) == b"note"
    for harmed in (bytes(size), b"x" * (size - 1)):
        file.write_bytes(harmed)
        assert _cache.unseal(seal) is None


def test_only_what_a_dead_process_has_left_is_deleted(tmp_path):
    dead, living = (tmp_path / f".state.{pid}-abcdef.new" for pid in (2**22 + 1, os.getpid()))
    for one in (dead, living):
        one.write_bytes(b"half")
    _files.write(tmp_path / "state", b"whole")
    assert set(tmp_path.iterdir()) == {living, tmp_path / "state"}
