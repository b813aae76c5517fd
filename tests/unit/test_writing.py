"""The two ways to write a file, and the list of the code that may write in another."""

import ast
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import p2ptrain
from p2ptrain.system import caches, durable

SOURCE = Path(p2ptrain.__file__).parent

OTHER_WAYS = {
    "the two ways themselves": "system/durable.py system/caches.py",
    "a seal follows": """tasks/table/cache.py
        data/records/collection.py data/tokens/documents.py data/tokens/examples.py
        data/tokens/remembering.py data/loaders/download.py""",
    "it grows, and its reader stops at damage": "home/journal.py data/tokens/corpus.py",
    "a hash names it or is in it, and is checked": """net/blobs/chunks.py net/blobs/pull.py
        data/storage/cache.py trainer/diloco/pieces.py trainer/swarm_files.py trainer/weights/blobs.py
        trainer/weights/checkpoint.py""",
    "in a staging folder, which is synced as a whole": """operations/results/exporting.py tasks/text.py
        trainer/result.py
        operations/swarms/stages.py tasks/table/export.py models/gguf/conversion.py
        trainer/older_libraries.py trainer/export_files.py trainer/loop/result.py""",
    "it is of no use once the process has ended": """bench/local_swarm.py bench/text.py
        migrations/earlier_files.py migrations/first_corpus.py
        daemon/service.py net/trust/tls.py trainer/weights/store.py
        data/records/record_files.py data/sources/workbooks.py models/gguf/outlook.py""",
    "a log, or a note that the disk is full": """cli/common/streams.py cli/common/starting/background.py
        cli/common/starting/pair_server.py daemon/daemon.py""",
    "a command's output, which may be a pipe or must overwrite nothing": """tasks/pictures/sorting.py
        cli/common/output.py cli/commands/status.py cli/commands/credit.py cli/common/predictions.py
        cli/commands/report/command.py cli/commands/demo.py cli/commands/task/command.py""",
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
    """Yield the writes outside a block that `system/durable.py` or `system/caches.py` completes."""
    if isinstance(node, ast.With) and any(
        guard in ast.unparse(one)
        for one in node.items
        for guard in ("durable.new_version(", "caches.storing(")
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
        "use system/durable.py or system/caches.py"
    )


@given(st.binary(max_size=200), st.data())
def test_a_cached_file_that_was_cut_zeroed_or_changed_counts_as_missing(tmp_path_factory, content, data):
    file = tmp_path_factory.mktemp("cache") / "entry"
    caches.store(file, content)
    assert caches.load(file) == content
    stored = file.read_bytes()
    at = data.draw(st.integers(0, len(stored) - 1))
    for harmed in (stored[:at], bytes(len(stored)), stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :]):
        file.write_bytes(harmed)
        assert (caches.load(file), caches.is_whole(file)) == (None, False)


@pytest.mark.parametrize("size", [100, 20_000_000])
def test_a_seal_breaks_with_any_of_its_files(tmp_path, size):
    file, seal = tmp_path / "text", tmp_path / "seal"
    file.write_bytes(b"x" * size)
    caches.seal(seal, [file], b"note")
    assert caches.unseal(seal) == b"note"
    for harmed in (bytes(size), b"x" * (size - 1)):
        file.write_bytes(harmed)
        assert caches.unseal(seal) is None


def test_only_what_a_dead_process_has_left_is_deleted(tmp_path):
    dead, living = (tmp_path / f".state.{pid}-abcdef.new" for pid in (2**22 + 1, os.getpid()))
    for one in (dead, living):
        one.write_bytes(b"half")
    durable.write(tmp_path / "state", b"whole")
    assert set(tmp_path.iterdir()) == {living, tmp_path / "state"}
