"""The path of docs/MODEL.md at a tiny size, and what can go wrong on it."""

import json
import re
from compression import zstd
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from lab.daemon.helpers import until
from lab.own_files import own_cache, records, write_story  # noqa: F401
from lab.tasks.language_models import save_model, talk, write_records
from p2ptrain.migrations.manifest import of_stage
from p2ptrain.operations.data import data_stamp
from p2ptrain.planning.stage import rising
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.messages import Leave, News
from p2ptrain.protocol.signed_envelope import MessageCodec, Opener, Sealer
from p2ptrain.sim.host import SWARM, SimSigner, SimVerifier
from tests.cli.plans import DOZEN
from tests.cli.short_runs import TINY, finishes
from tests.page.helpers import fetch
from tests.systems import shell_words

pytestmark = [pytest.mark.usefixtures("forked_trainers"), pytest.mark.filterwarnings("ignore")]

PAGE = Path(__file__).parents[2] / "docs" / "MODEL.md"


def test_two_members_follow_the_manual(homes, tmp_path, monkeypatch, shorten):
    shorten("daemon.page.server.REFRESH_S", 0.3)
    shorten("home.history.BATCH_S", 0.1)
    founder, member = homes("founder"), homes("member")
    monkeypatch.chdir(tmp_path)
    corpus = write_records(tmp_path / "plain.jsonl", [{"text": one} for one in records(600)]).read_bytes()
    Path("corpus.jsonl.zst").write_bytes(zstd.compress(corpus))
    write_story(tmp_path / "unseen.txt", lines=50, seed=1000)
    write_records(
        tmp_path / "chats.jsonl", [{"messages": talk(f"{at} Who are you?", "the cat")} for at in range(300)]
    )
    save_model(tmp_path / "HuggingFaceTB" / "SmolLM2-135M")
    commands = map(shell_words, re.findall(r"^p2ptrain (.*)", PAGE.read_text("utf-8"), re.M))
    advise, start, invite, status, evaluate, go_on, try_, export, export_first = commands

    assert "12 people" in founder.call(*advise).out
    founder.command(*start, *TINY, "--tokens=15k", "--gpu=here", "--yes")
    link = founder.call(*invite).out
    first = finishes(founder)
    assert member.call("join", link, "--yes").code == 0
    tested = founder.call("evaluate", "--json").json["bits_per_byte"]
    shown = re.findall(r"([\d.]+)\s+bits\s+per\s+byte", founder.call(*status).out)
    assert float(shown[-1]) == pytest.approx(tested, rel=0.01)
    report = Path("report.html")
    until(
        lambda: not founder.call("report", "-o", report).code and shown[-1] in report.read_text("utf-8"),
        "the report lacks it",
    )
    page = re.findall(r"http://\S+", founder.call("page", "--no-open").out)[0]
    address = urlsplit(page)
    until(
        lambda: re.search(rb"bits per byte</dt><dd>\d", fetch(address.port, address.path)[1]),
        "the page lacks it",
    )
    scores = founder.call(*evaluate, "--json").json
    assert scores["bits_per_byte"] < scores["beside"][0]["bits_per_byte"] / 2
    assert scores["bits_per_byte"] != tested

    assert "cannot change `size`" in founder.call(*go_on, "--set=size=5m").err
    moved = founder.call(*go_on, "--set=context=64", "--tokens=40k", "--yes")
    assert moved.code == 0, moved.err
    member.start()  # it has missed the change
    paused = member.until(lambda it: "than you agreed to" in it.node.reason, "it is not asked")
    assert (paused.node.state, paused.node.step) == ("paused", 0)
    assert "40 thousand tokens" in member.call("resume").err.replace("40,000", "40 thousand")
    assert member.now().node.state == "paused"
    member.call("resume", "--yes")
    results = finishes(founder, 2), finishes(member, 2)
    logs = founder.log + member.log
    assert results[0].node.test_loss == pytest.approx(results[1].node.test_loss, rel=0.01), logs
    assert results[0].credit.row.total.examples > first.node.samples
    assert not re.search("peer_charged|other_version|Traceback", logs)

    assert "the cat" in [member.call(*try_[:-1], f"{at} {try_[-1]}").out.strip() for at in range(100, 105)]
    assert re.search("the (last|best) weights", member.call(*export).err)
    assert "assistant:" in Path("chat/Modelfile").read_text()
    assert founder.call(*export_first).code == 0
    assert f"bits per byte: `{tested:.3f}`" in Path("base/README.md").read_text("utf-8")
    founder.call(*start, *TINY, "--tokens=15k", "--yes")  # people repeat their first command
    assert founder.folder.manifest().tokens == 40_000


def last_weights(home, *words):
    file = home.home / "exported.safetensors"
    file.unlink(missing_ok=True)
    outcome = home.call("export", "--last", "-o", file, *words)
    assert outcome.code == 0, outcome.err
    return torch.cat([one.flatten() for one in load_file(file).values()])


@pytest.mark.thorough
def test_the_next_stage_starts_from_what_others_trained_while_the_founder_was_away(homes, tmp_path):
    founder, server, member = homes("founder"), homes("server"), homes("member")
    data = "--data", write_story(tmp_path / "a.txt"), "--share-data", "--yes", "--strategy=diloco"
    founder.found(*data, *TINY, "--tokens=100M", task="text")
    founder.start()
    assert server.call("join", founder.invite("--role", "issuer"), "--yes").code == 0
    server.start("bootstrap")
    server.until(lambda it: it.notes.get("shared"), "it does not follow")

    def tries_without_saving():
        saves = founder.now().notes.get("saved", 0)
        assert founder.call("try", "the cat").out.startswith("the cat")
        return founder.now().notes.get("saved", 0) == saves

    # The regular checkpoint can fall into any one attempt.
    assert any(tries_without_saving() for _ in range(5)), "`try` needs no checkpoint"

    founder.call("pause")
    tokens = founder.until(lambda it: it.notes.get("handed_over"), "it hands nothing over").node.samples * 32
    founder.call("swarm", "set", f"tokens={tokens + 20_000}")
    assert member.call("join", founder.invite(), "--yes").code == 0
    member.start_paused()
    member.until(lambda it: sum(one.connected for one in it.node.peers) == 2, "it does not meet the server")
    founder.call("stop")
    member.call("resume", "--yes")
    finishes(member)
    result = last_weights(member)
    member.call("stop")
    assert not last_weights(founder).equal(result)

    with founder._marked():  # the command starts a daemon, which must end with the test
        assert "paused by its owner" in founder.call("swarm", "next", "--tokens=20k", "--yes").err
    founder.start()
    assert founder.call("resume", "--yes").code == 0
    moved = founder.call("swarm", "next", "--tokens=20k", "--yes")
    assert moved.code == 0, moved.err
    server.until(lambda it: it.progress.stage == 2, "it stays in the first stage")
    for home in (founder, server):
        assert torch.allclose(last_weights(home, "--stage=1"), result, atol=1e-6)
        assert not list(home.folder.path.glob("stages/*/blobs/pieces")), "working files are pruned"


def diverge(home, tmp_path, report_s):
    """Return why the run has ended, and what `export` says. The weights that it writes must be good."""
    rising_rate = "optimizer=sgd", "lr=300", "warmup=9000", "schedule=constant"
    data = "--data", write_story(tmp_path / "a.txt"), f"--strategy-set=report_s={report_s}"
    home.found(*data, *TINY, "--steps=60", *(f"--set={one}" for one in rising_rate), task="text")
    home.start()
    good = finishes(home).node.loss
    home.call("swarm", "set", "steps=700")
    home.until(lambda it: it.node.step > 60, "it does not go on")
    reason = finishes(home).node.reason
    said = home.call("export", "-o", tmp_path / "w.safetensors").err
    assert "diverged" in reason
    assert json.loads((tmp_path / "w.json").read_text())["loss"] < 1.1 * good
    return reason, said


def test_a_run_that_ends_diverged_says_so_and_exports_its_best_weights(home, tmp_path):
    _, said = diverge(home, tmp_path, report_s=3600)  # so only the last evaluation notices
    assert "the best weights" in said


def test_a_run_that_diverges_on_the_way_exports_good_weights(home, tmp_path):
    reason, said = diverge(home, tmp_path, report_s=0.1)
    # The clock times evaluations, so the run may have gone back to good weights just before its end.
    assert "the best weights" in said or "was rolled back to good weights" in reason


def test_changed_data_is_noticed_but_not_a_copy(home, tmp_path, capsys):
    file = write_story(tmp_path / "a.txt")
    home.found("--data", file, "--share-data", "--yes", "--gpu=RTX 3060", *TINY, task="text")
    file.write_bytes(file.read_bytes())
    data_stamp.warn_if_changed(home.folder)
    assert "changed" not in capsys.readouterr().err
    file.write_bytes(file.read_bytes().replace(b"cat", b"rat", 1))
    home.start_paused()
    assert "keeps the old data" in home.call("start").err


def test_only_costs_that_rise_need_consent():
    assert rising(DOZEN, replace(DOZEN, tokens=DOZEN.tokens // 2)) == []
    assert "time" in rising(DOZEN, replace(DOZEN, tokens=2 * DOZEN.tokens))
    assert "memory" in rising(DOZEN, replace(DOZEN, task_config=DOZEN.task_config | {"context": 8192}))


def test_a_stage_cannot_bring_other_code():
    with pytest.raises(ManifestError, match="another task"):
        of_stage(DOZEN.encode(), replace(DOZEN, task="their_module:task", tokens=0).encode())


@pytest.mark.parametrize(("sent", "received"), [(1, 2), (2, 1), (2, 3), (2, 2)])
def test_members_of_other_stages_share_membership_but_no_training(sent, received):
    sealer = Sealer(SimSigner(bytes(32)), SWARM, MessageCodec(stage=sent), 1)
    opener = Opener(SimVerifier(), SWARM, MessageCodec(stage=received))
    assert opener.receive(sealer.seal(Leave("bye")).raw, sealer.peer)
    assert bool(opener.receive(sealer.seal(News((), ())).raw, sealer.peer)) == (sent == received)
