"""A computer whose home, cache and exports lie in one folder, and what can be told of its state."""

import hashlib
import os
import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import p2ptrain
from lab.own_files import story
from p2ptrain.cli.common.starting import spare, standby
from p2ptrain.daemon.public.servers import ServerList
from p2ptrain.data.personal import rules
from p2ptrain.home import consent, damage, stages
from p2ptrain.home.swarms import Swarms
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.task import find
from tests.cli.short_runs import finishes

TEXT = "--task=text", "--set=size=140k", "--set=context=32", "--set=batch_size=4", "--steps=6"

SEED = int(os.environ.get("TEST_SEED", "1"))
EXTENTS = "sample", pytest.param("all", marks=pytest.mark.thorough)


def some(items, extent, count):
    """Return all items, or a seeded sample."""
    return items if extent == "all" else random.Random(SEED).sample(items, min(count, len(items)))


@pytest.fixture
def pc(homes, tmp_path, monkeypatch):
    """A home in `disk`, with the cache beside it. The user's own files lie elsewhere."""
    from p2ptrain.data.tokens.corpus import TokenCache

    monkeypatch.setattr(TokenCache, "fill_in_background", TokenCache.fill)  # or it writes after its command
    (tmp_path / "disk").mkdir()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "disk" / "cache"))
    for name in (folders.VARIABLE, folders.OWN_VARIABLE, swarm_files.VARIABLE):
        monkeypatch.setenv(name, os.environ.get(name, ""))
    home = homes("disk/home")
    succeeds(home, "config", "set", "training.precision", "f32")  # `auto` goes by timings, and moves the loss
    return home


@pytest.fixture
def drafts_here(monkeypatch):
    """Let `start` create its swarm in this process, which has torch already and whose writes can be seen."""

    def run(_, words):
        outcome = p2ptrain(*words)
        return spare.CommandResult(outcome.code, outcome.err)

    monkeypatch.setattr(spare.Spare, "run", run)
    monkeypatch.setattr(standby.Standby, "run", run)


def write_letters(file, seed=0):
    file.write_text(story(seed=seed).replace("\n", " Write to kim@example.org.\n", 20), "utf-8")
    return file


def succeeds(home, *args):
    outcome = home.call(*args)
    assert outcome.code == 0, outcome.err
    return outcome


def trains_to_the_end(home):
    home.start()
    status = finishes(home, home.folder.stage())
    succeeds(home, "stop")
    return status


def examples(folder):
    """Return a digest of each split, as a trainer reads it."""
    import torch

    from p2ptrain.trainer.data import loader

    loader.load_cached.cache_clear()
    manifest = folder.manifest()
    task = find(manifest.task, manifest.format)
    folders.set_user_data(folder.own_data().path)
    digests = {}
    with swarm_files.using(folder.files):
        for split in ("train", "validation", "test"):
            found = task.data(task.configure(manifest.task_config), split)
            torch.manual_seed(0)
            first = [found[at] for at in range(min(len(found), 20))]
            rows = [torch.as_tensor(one[0] if isinstance(one, tuple) else one).tolist() for one in first]
            digests[split] = len(found), hashlib.sha256(repr(rows).encode()).hexdigest()
    return digests


def state_of(home):
    """Return all that commands decide, without what they draw at random or measure."""
    swarms = []
    for folder in Swarms(home.home / "swarms").all():
        manifest, own = folder.manifest(), folder.own_data()
        profile = folder.swarm_state().profile
        swarms.append(
            {
                "manifest": replace(
                    manifest,
                    seed=0,
                    plan=None,
                    task_config=manifest.task_config | {"start": "start" in manifest.task_config},
                ),
                "stage": (folder.stage(), stages.has_entered(folder)),
                "past": sorted(
                    one.relative_to(folder.path)
                    for one in folder.path.glob("stages/*/checkpoint/checkpoint.safetensors")
                ),
                "data": (own.path, own.typed, own.earlier),
                "rules": rules.read(folder.files),
                "consent": consent.is_given(folder),
                "public": profile and (bool(profile.invite), profile.pages),
                "servers": [one.host for one in ServerList(folder).all()],
                "damage": damage.find(folder),
                "examples": folder.root() and examples(folder),  # a member has no tokeniser yet
            }
        )
    exports = {one.name: _without_dates(one) for one in home.home.parent.glob("out/*") if one.is_file()}
    return {
        "swarms": sorted(swarms, key=lambda one: one["manifest"].name),
        "settings": (home.home / "config.toml").read_text("utf-8"),
        "exports": exports,
        "drafts": [one.name for one in home.home.parent.glob("**/*.new") if one.is_dir()],
    }


def _without_dates(file: Path):
    if file.suffix == ".safetensors":
        from safetensors.torch import load_file

        return {name: one.sum().item() for name, one in load_file(file).items()}
    return [
        line for line in file.read_bytes().splitlines() if b'"date"' not in line and b"sha256" not in line
    ]
