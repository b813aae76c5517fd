"""A command replaces only what it wrote itself for the same swarm."""

import os
import shutil
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lab.own_files import own_cache, write_pictures  # noqa: F401
from p2ptrain.cli.common.options import QuantityType
from p2ptrain.operations import frontend
from p2ptrain.operations.outputs import receipts
from p2ptrain.operations.outputs.guard import Outputs
from p2ptrain.operations.outputs.origin import Origin
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system import caches
from tests.cli.command_tree import ALL
from tests.cli.computers import succeeds
from tests.daemon.conftest import homes_in
from tests.systems import only_linux_has

pytestmark = pytest.mark.usefixtures("forked_trainers")

NO_OUTPUTS = set(
    """about added address alone apart beside by called classes code data days demo_file device forget gpu
    heir home hours id_ invite journal kept licence listen model motion name page_listen pages pair pairs peer
    peers recorded repository request server setting settings snapshot source speeds spread_set started_by
    strategy strategy_set swarm task task_set time trusted values weights without words""".split()  # noqa: SIM905
)
INPUTS = {("credit accept", "file"), ("identity restore", "file")}
"""Every other parameter that takes free text counts as an output."""

TABLE = "--task=table --data=table.csv --set=target=y table.csv"
LINES = {
    ("export", "out"): ["export -o mine.svg", "export -o mine", "export --as=state_dict -o mine.svg"],
    ("try", "out"): [f"try {TABLE} -o mine.svg"],
    ("try", "sort"): ["try --task=pictures --data=pictures pictures --sort mine.svg"],
    ("report", "output"): ["report -o mine.svg"],
    ("report", "png"): ["report --png mine.svg"],
    ("swarms", "write"): ["swarms --write mine.svg"],
    ("swarm compare", "tensorboard"): ["swarm compare --tensorboard mine.svg"],
    ("swarm create", "draft"): ["swarm create --task=digits --draft mine.svg"],
    ("credit badge", "file"): ["credit badge mine.svg"],
    ("credit transfer", "file"): [f"credit transfer {'a' * 52} mine.svg"],
    ("identity backup", "file"): ["identity backup mine.svg"],
    ("task new", "path"): ["task new mine.svg"],
    ("task run", "save"): ["task run digits --steps=1 --save mine.svg", "task run digits --save mine"],
    ("task compare", "plot"): ["task compare digits --plot mine.svg"],
    ("bench together", "plot"): ["bench together digits --plot mine.svg"],
    ("demo", "picture"): ["demo --picture mine.svg"],
}
"""A card goes to `mine.json`."""


def takes_text(parameter):
    plain = click.Choice, click.types.BoolParamType, click.types.IntParamType, click.types.FloatParamType
    return not isinstance(parameter.type, (*plain, QuantityType))


FOUND = [
    (" ".join(path), one.name)
    for path, command in ALL
    for one in command.params
    if takes_text(one) and one.name not in NO_OUTPUTS and (" ".join(path), one.name) not in INPUTS
]

REPEATED = [
    "export",
    "export --as=state_dict",
    "report --png curves.png",
    "history --json history.json",
    "swarm compare --tensorboard runs",
    "credit badge me.svg",
    "swarms --write swarms.json",
    "task run digits --steps=2 --save alone.safetensors --json run.json",
    f"try {TABLE} -o predictions.csv",
]
OF_A_SWARM = REPEATED[:6]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """Two homes, each with a finished swarm of its own under the same name."""
    with homes_in(tmp_path_factory.mktemp("outputs")) as make:
        homes = make("a"), make("b")
        for home in homes:
            home.found("--steps=20", task="digits")
            home.start()
            home.until(lambda status: status.node.test_loss is not None, "it does not finish")
            assert home.terminate() == 0
        yield homes


@pytest.fixture
def work(tmp_path, monkeypatch):
    """The user's folder."""
    (folder := tmp_path / "work").mkdir()
    monkeypatch.chdir(folder)
    Path("table.csv").write_text("x,y\n" + "".join(f"{at % 7 + 0.5},{'ab'[at % 2]}\n" for at in range(200)))
    return folder


def contents(folder):
    return {one: one.read_bytes() for one in folder.rglob("*") if one.is_file()}


def stops(home, line, folder):
    before = contents(folder)
    outcome = home.call(*line.split())
    assert contents(folder) == before, line
    assert outcome.code == 2, outcome.err
    return outcome.err


@pytest.mark.parametrize(("command", "name"), FOUND)
def test_no_option_destroys_a_file_of_the_users(trained, work, command, name):
    lines = [f"{command} --json mine.json"] if name == "json_file" else LINES.get((command, name))
    assert lines, "add it to LINES if it names an output, and otherwise to NO_OUTPUTS"
    write_pictures(work / "pictures")
    Path("mine.svg").write_text("<svg>a drawing</svg>")
    Path("mine.json").write_text('[{"text": "a chat"}]')
    for line in lines:
        assert "mine." in stops(trained[0], line, work)


def test_every_line_is_of_an_option_that_was_found():
    assert set(LINES) < set(FOUND)


@pytest.mark.parametrize("line", ["export", "export --yes", "report", "demo"])
def test_nor_does_a_default(trained, work, line):
    for name in ("model.safetensors", "report.html", "p2ptrain-demo.svg"):
        Path(name).write_text("mine")
    assert "already exists" in stops(trained[0], line, work)


@pytest.mark.parametrize("line", REPEATED)
def test_a_script_repeats_its_command_even_without_the_cache_and_in_a_moved_folder(trained, work, line):
    succeeds(trained[0], *line.split())
    succeeds(trained[0], *line.split())
    shutil.rmtree(caches.path() / receipts.FOLDER)
    succeeds(trained[0], *line.split())
    os.chdir(shutil.copytree(work, work.with_name("moved")))
    succeeds(trained[0], *line.split())


@pytest.mark.parametrize("line", OF_A_SWARM)
def test_another_swarm_of_the_same_name_replaces_nothing(trained, work, line):
    succeeds(trained[0], *line.split())
    assert "another swarm" in stops(trained[1], line, work)


@pytest.mark.parametrize("line", OF_A_SWARM[:4])
def test_not_even_without_the_cache(trained, work, line):
    succeeds(trained[0], *line.split())
    shutil.rmtree(caches.path() / receipts.FOLDER)
    assert "already exists" in stops(trained[1], line, work)


@pytest.mark.parametrize("line", [*REPEATED, "identity backup my.backup"])
def test_any_output_that_the_user_has_changed_stays(trained, work, line):
    before = contents(work)
    succeeds(trained[0], *line.split())
    written = {file: content for file, content in contents(work).items() if file not in before}
    assert written
    for file, content in written.items():
        file.write_bytes(content + b" ")
        assert "has changed" in stops(trained[0], line, work)
        file.write_bytes(content)
    succeeds(trained[0], *line.split())


def test_the_users_own_files_in_an_exports_folder_stay(trained, work):
    succeeds(trained[0], "export", "--as=state_dict")
    Path("model/model-tuned.safetensors").write_text("mine")
    succeeds(trained[0], "export", "--as=state_dict")
    assert Path("model/model-tuned.safetensors").read_text() == "mine"
    Path("model/config.json").write_text("mine")
    assert "config.json already exists" in stops(trained[0], "export --as=state_dict", work)


def test_one_commands_json_does_not_replace_anothers(trained, work):
    succeeds(trained[0], "history", "--json=out.json")
    assert "comes from `p2ptrain history`" in stops(trained[0], "version --json=out.json", work)
    shutil.rmtree(caches.path() / receipts.FOLDER)
    assert "already exists" in stops(trained[0], "version --json=out.json", work)


def test_a_backup_is_replaced_only_by_one_that_has_all_its_keys(home, work):
    home.found(task="digits")
    succeeds(home, "identity", "backup", "my.backup")
    succeeds(home, "identity", "backup", "my.backup")
    (root := home.folder.path / "root").write_bytes(root.read_bytes()[:9])
    assert "--yes" in stops(home, "identity backup my.backup", work)
    succeeds(home, "swarm", "leave", "test", "--yes")
    assert "--yes" in stops(home, "identity backup my.backup", work)


def test_a_terminal_asks_once(trained, work):
    Path("model.json").write_text("mine")
    declined = trained[0].call("export", stdin="n\n")
    assert (declined.code, Path("model.json").read_text()) == (130, "mine")
    assert not Path("model.safetensors").exists()
    agreed = trained[0].call("export", stdin="y\n")
    assert (agreed.code, agreed.err.count("Replace it?")) == (0, 1)
    succeeds(trained[0], "export")
    Path("model.json").write_text("mine")
    assert "has changed" in stops(trained[0], "export", work), "the answer was for that one time"


def test_an_empty_file_is_filled_in_place(trained, work):
    """As a script hands over one that it has made and holds open."""
    with Path("out.json").open("w+") as stream:
        succeeds(trained[0], "version", "--json=out.json")
        assert "p2ptrain" in stream.read()


@only_linux_has("/dev/stdout and named pipes")
def test_json_goes_to_a_stream_and_weights_never_replace_one(trained, work):
    with Path("log").open("w") as log:
        print("the script's own output", file=log, flush=True)
        subprocess.run(
            [sys.executable, "-m", "p2ptrain", "version", "--json=/dev/stdout"], stdout=log, check=True
        )
    assert '"schema"' in Path("log").read_text()
    os.mkfifo("pipe")
    assert "not a regular file" in stops(trained[0], "export -o pipe", work)
    assert Path("pipe").is_fifo()


@only_linux_has("a umask")
def test_weights_get_the_mode_of_any_new_file(trained, work):
    succeeds(trained[0], "export")
    succeeds(trained[0], "export", "--as=state_dict")
    assert {stat.S_IMODE(one.stat().st_mode) for one in contents(work)} == {
        stat.S_IMODE(Path("table.csv").stat().st_mode)
    }


def test_receipts_of_deleted_files_do_not_pile_up(work):
    for number in range(200):
        with Outputs("status").writing(file := Path(f"{number}.json")):
            file.write_text("{}")
        file.unlink()
    assert len(list((caches.path() / receipts.FOLDER).iterdir())) <= receipts.SWEPT


WRITERS = st.tuples(st.sampled_from(["export", "report"]), st.sampled_from(["one swarm", "another"]))
WAYS = st.sampled_from(["in place", "interrupted", "staged"])


@given(st.lists(st.tuples(st.none() | WRITERS, WAYS), max_size=8))
def test_a_file_is_replaced_just_if_the_same_writer_wrote_it_last(tmp_path_factory, turns):
    """None is the user."""
    folder = tmp_path_factory.mktemp("turns")
    file, staged, last = folder / "out", folder / "staged" / "out", None
    staged.parent.mkdir()
    for number, (writer, way) in enumerate(turns):
        may_write, content = not file.exists() or writer in (None, last), str(number)
        try:
            with frontend.using(frontend.Frontend()):
                write(file, staged, content, writer, way)
            last = writer
        except ConfigError:
            assert not may_write
        assert (file.read_text() == content) == may_write


def write(file, staged, content, writer, way):
    if writer is None:
        file.write_text(content)
        return
    outputs = Outputs(writer[0], Origin.of_task(writer[1]))
    outputs.check(file)
    if way == "staged":
        staged.write_text(content)
        outputs.replace([staged], file.parent)
        return
    with suppress(KeyboardInterrupt), outputs.writing(file):
        file.write_text(content)
        if way == "interrupted":
            raise KeyboardInterrupt
