"""The door to a swarm's folder: its number, its lock, and steps that are killed."""

import json
import shutil
import subprocess
import sys
from itertools import count
from pathlib import Path

import msgspec
import pytest
from filelock import FileLock

from p2ptrain.coordination.result import Result, goal_digest
from p2ptrain.home import result
from p2ptrain.home.home import Home, lock_for_migration, lock_home
from p2ptrain.home.swarms import SwarmFolder, Swarms
from p2ptrain.migrations import folder as migration
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system import portable
from tests.migrations.older_folders import contents, first_pair, first_server, unnumbered
from tests.released.archives import unpack

RELEASED = Path(__file__).parents[1] / "released"


@pytest.fixture
def older(home, tmp_path):
    return first_pair(tmp_path, founder=home)


def test_a_new_folder_is_born_with_the_number(homes):
    founder, friend = homes("founder"), homes("friend")
    founder.found()
    founder.start_paused()
    friend.join(founder.invite())
    for one in (founder, friend):
        (path,) = (one.home / "swarms").iterdir()
        assert migration.is_current(path)
        assert not Home(one.home).migration_lock.exists()


def test_a_command_migrates_a_folder_without_torch_and_the_next_loads_no_step(home, older):
    def imported():
        code = f"""
import json, sys
from pathlib import Path
from p2ptrain.home.swarms import Swarms
Swarms(Path({str(older.path.parent)!r})).find(None)
print(json.dumps([name in sys.modules for name in ("p2ptrain.migrations.first_rounds", "torch", "numpy")]))
"""
        return json.loads(subprocess.check_output([sys.executable, "-c", code]))

    assert imported() == [True, False, False]
    assert migration.is_current(older.path)
    assert not migration.has_older_files(older)
    assert imported() == [False, False, False]


@pytest.mark.parametrize("command", ["start", "export", "evaluate"])
def test_a_folder_of_a_later_version_is_refused_and_left_alone(home, older, command):
    (older.path / migration.FILE).write_text(str(migration.VERSION + 1))
    before = contents(older)
    refused = home.call(command)
    assert refused.code != 0
    assert "a later version of p2ptrain" in refused.err
    assert contents(older) == before


def test_a_backup_is_not_restored_into_a_folder_of_a_later_version(home, older, tmp_path):
    assert home.call("identity", "backup", tmp_path / "backup").code == 0
    (older.path / migration.FILE).write_text(str(migration.VERSION + 1))
    assert "a later version of p2ptrain" in home.call("identity", "restore", tmp_path / "backup").err


def test_a_restored_folder_is_migrated(home, older, tmp_path):
    assert home.call("identity", "backup", tmp_path / "backup").code == 0
    shutil.rmtree(older.path)
    shutil.copytree(tmp_path / "released" / "founder", older.path)
    assert home.call("identity", "restore", tmp_path / "backup").code == 0
    assert migration.is_current(older.path)
    assert not migration.has_older_files(older)


def test_nothing_changes_under_a_running_daemon_and_its_weights_are_not_read(home, older, tmp_path):
    before = contents(older)
    with FileLock(Home(home.home).lock):
        assert home.call("swarm", "list").code == 0
        refused = home.call("export", "-o", tmp_path / "out.safetensors")
        assert (refused.code != 0, "p2ptrain stop" in refused.err) == (True, True)
        assert contents(older) == before
    assert home.call("export", "-o", tmp_path / "out.safetensors").code == 0
    assert migration.is_current(older.path)


def test_a_folder_that_only_lacks_the_number_is_read_under_a_running_daemon(home):
    home.found()
    folder = unnumbered(home.folder)
    with FileLock(Home(home.home).lock):
        folder.migrate()
    assert not migration.is_current(folder.path)


def test_a_daemon_migrates_under_its_own_lock(home, older):
    with lock_home(Home(home.home)):
        older.migrate()
    assert migration.is_current(older.path)


def test_a_daemon_that_starts_during_a_migration_waits_for_it(home, older):
    code = f"""
from pathlib import Path
import filelock
from p2ptrain.home.home import Home, lock_home
acquire = filelock.FileLock.acquire
def announced(lock, *given, **named):
    print(Path(lock.lock_file).name, flush=True)
    return acquire(lock, *given, **named)
filelock.FileLock.acquire = announced
with lock_home(Home(Path({str(home.home)!r}))):
    pass
"""
    with lock_for_migration(Home(home.home)):
        daemon = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
        assert "migration.lock\n" in iter(daemon.stdout.readline, "")
    daemon.communicate()
    assert daemon.returncode == 0


def finished(tmp_path):
    """Return the folders of 0.5.0 that hold a final result, as they are stored."""
    shutil.unpack_archive(RELEASED / "d62ea2a2.zip", tmp_path / "d62ea2a2")
    for path in (tmp_path / "d62ea2a2").rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    found = [SwarmFolder(one.parent) for one in sorted(tmp_path.glob("d62ea2a2/home/swarms/*/result"))]
    return [one for one in found if result.read(one).result.is_final]


def test_a_finished_run_is_settled_for_its_goal_and_keeps_its_result(tmp_path):
    folders = finished(tmp_path)
    assert folders
    for folder in folders:
        before = result.read(folder)
        folder.migrate()
        after = result.read(folder)
        assert after.result.settled.goal == goal_digest(folder.manifest())
        assert msgspec.structs.replace(after.result, settled=None) == before.result != Result()


def test_a_run_that_was_lengthened_is_not_settled(tmp_path):
    folder = finished(tmp_path)[0]
    folder.decide(lambda state: msgspec.structs.replace(state, aim=(10**6, None)))
    folder.migrate()
    assert result.read(folder).result.settled is None
    assert not migration.has_older_files(folder)


def scored(place, _):
    """Return a folder of 0.7.0 with a scorecard, an outcome and a download."""
    unpack("d384a5a1-pictures", place)
    (path,) = place.glob("founder/swarms/*")
    shutil.copytree(path / "blobs", path / "fetched")
    return SwarmFolder(path)


class Killed(BaseException):
    pass


@pytest.mark.parametrize("kind", ["pair", "server", "finished", "scored"])
def test_a_migration_that_is_killed_at_any_write_ends_the_same(kind, home, tmp_path, monkeypatch):
    makers = {
        "pair": first_pair,
        "server": first_server,
        "finished": lambda place, _: finished(place)[0],
        "scored": scored,
    }
    folder = makers[kind](tmp_path, home)
    shutil.copytree(folder.path, tmp_path / "before")
    folder.migrate()
    wanted = contents(folder)
    for allowed in count():
        shutil.rmtree(folder.path)
        shutil.copytree(tmp_path / "before", folder.path)
        writes = count()

        def dying(move, writes=writes, allowed=allowed):
            def moved(*paths):
                if next(writes) >= allowed:
                    raise Killed
                move(*paths)

            return moved

        with monkeypatch.context() as patch:
            patch.setattr(portable, "move", dying(portable.move))
            patch.setattr(portable, "move_blob", dying(portable.move_blob))
            patch.setattr(portable, "discard", lambda _: None)  # a killed process cleans nothing up
            try:
                folder.migrate()
                break
            except Killed:
                assert not migration.is_current(folder.path)
        Swarms(folder.path.parent).all()
        assert wanted.items() <= contents(folder).items()
    assert allowed >= 2


def test_a_full_disk_is_named_and_loses_nothing(older, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    before = contents(older)
    monkeypatch.setattr(portable, "move", full)
    with pytest.raises(ConfigError, match="No space left"):
        older.migrate()
    assert contents(older) == before
