"""What the hub is told, as SECURITY.md promises. The fixture `hub` refuses telemetry in every test."""

import shutil
import subprocess
import sys
from contextlib import nullcontext
from threading import Event

import pytest
from huggingface_hub import constants
from msgspec.structs import replace

from lab.own_files import own_cache, records, write_parquet, write_story  # noqa: F401
from lab.stand_in_hub import Handler, running_hub  # noqa: F401
from lab.tasks.language_models import save_model
from p2ptrain.data import base_model
from p2ptrain.data.storage import hub as data_sets
from p2ptrain.data.storage.index import HubRange
from p2ptrain.planning import bases
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks import text
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.libraries import require
from tests.cli.computers import succeeds

pytestmark = [pytest.mark.usefixtures("forked_trainers"), pytest.mark.filterwarnings("ignore")]

BASE = "us/base"


@pytest.fixture
def base(hub, tmp_path):
    save_model(tmp_path / "base")
    (tmp_path / "base" / "LICENSE").write_text("Pass it on.")
    return hub.repositories[hub.add_model(BASE, tmp_path / "base")]


@pytest.fixture
def found(base, homes, tmp_path):
    def found(*words):
        founder, data = homes("founder"), write_story(tmp_path / "ours.txt")
        settings = f"--set=model={BASE}", "--set=context=16", "--set=lora=2", "--steps=4"
        founder.found("--data", data, "--share-data", "--yes", *settings, *words, task="text")
        return founder

    return found


def paths_with_token(hub):
    return {path for _, path, headers in hub.heard if "Authorization" in headers}


def forget(hub):
    """Empty the library's cache, as on another computer, and the hub's log."""
    shutil.rmtree(constants.HF_HUB_CACHE, ignore_errors=True)
    hub.heard.clear()


def test_the_hub_is_asked_only_for_what_was_named_and_learns_of_no_other_program(
    hub, base, home, tmp_path, monkeypatch
):
    """In a process of its own, as the library reads its settings when it is imported."""
    write_parquet(tmp_path / "set" / "train.parquet", records(2000), 20)
    monkeypatch.setenv("AI_AGENT", "some-editor")
    words = f"--data={hub.add('us/stories', tmp_path / 'set')}", f"--set=model={BASE}", "--set=context=16"
    home.command("swarm", "create", "--task=text", "--steps=4", "--yes", *words)
    assert {next(one for one in ("us/stories", BASE, path) if one in path) for path in hub.requests} == {
        "us/stories",
        BASE,
    }
    assert not [headers for *_, headers in hub.heard if "some-editor" in str(headers)]


def test_a_library_that_asks_the_hub_by_itself_sends_no_telemetry(hub):
    script = (
        "from p2ptrain.trainer.libraries import require\nrequire('huggingface_hub').repo_exists('us/any')"
    )
    subprocess.run([sys.executable, "-c", script], check=True)
    assert hub.requests == ["/api/models/us/any"]


@pytest.mark.parametrize("is_gated", [False, True], ids=["open", "gated"])
def test_only_the_founder_sends_its_token_for_the_base(hub, base, found, homes, is_gated):
    base.gated = is_gated
    founder, friend = found(), homes("friend")
    assert any("model.safetensors" in one for one in paths_with_token(hub))
    founder.start_paused()
    forget(hub)
    succeeds(friend, "join", founder.invite(), "--yes", "--no-start")
    friend.start()
    friend.until(lambda status: status.node.step > 0, "the friend does not train", 240)
    succeeds(friend, "stop")
    succeeds(friend, "export", "--as=peft", "-o", friend.home.parent / "out")
    assert any("/resolve/" in path for _, path, _ in hub.heard)
    assert not paths_with_token(hub)

    # Neither settings that lack the files' hashes, nor a licence that is looked up later, change that.
    unpinned = text.Config(model=BASE, revision=base.commit)
    with swarm_files.using(friend.folder.files):
        forget(hub)
        for ask in (base_model.pin, base_model.weights_bytes, base_model.config_folder):
            with pytest.raises(ConfigError, match="gated") if is_gated else nullcontext():
                ask(unpinned)
    assert hub.heard
    assert not paths_with_token(hub)


def test_a_founder_who_has_lost_a_gated_base_fetches_it_again(hub, base, found):
    base.gated = True
    folder = found().folder
    cfg = text.task.configure(folder.manifest().task_config)
    with swarm_files.using(folder.files):
        weights = base_model.folder_of(cfg) / "model.safetensors"
        (folder.files / swarm_files.parse(swarm_files.reference_of([weights.read_bytes()]))[0]).unlink()
        weights.unlink()
        forget(hub)
        base_model.folder_of(cfg)
    assert weights.read_bytes() == (base.folder / "model.safetensors").read_bytes()


@pytest.mark.parametrize("name", ["{hub}/us/base", "us/../us/base", "us/base?x=", "us/base/resolve/main"])
def test_a_swarm_cannot_name_an_address_for_its_base(hub, base, name):
    pinned = base_model.pin(text.Config(model=BASE))
    listed = swarm_files.current().path(pinned["base"]).read_bytes()
    with swarm_files.using(swarm_files.current().folder.parent / "elsewhere"):
        swarm_files.current().put([listed])
        forget(hub)
        with pytest.raises(ConfigError, match="no member has sent"):
            base_model.folder_of(text.Config(**pinned | {"model": name.format(hub=hub.url)}))
        assert not hub.heard
        assert (base_model.folder_of(text.Config(**pinned)) / "config.json").exists()


def test_a_model_that_the_plan_proposes_gets_no_token(hub, base, tmp_path):
    folders.set_user_data(str(write_story(tmp_path / "ours.txt")))
    assert bases.counted(bases.BASES[0]._replace(name=BASE), text.survey(text.Config())) is not None
    assert not paths_with_token(hub)


def test_a_model_to_evaluate_gets_the_token_and_no_word_from_transformers(hub, base, home, tmp_path):
    base.gated = True
    words = "evaluate", "--data", write_story(tmp_path / "ours.txt", lines=20), "--context=16", "--json"
    local = succeeds(home, *words, "--model", base.folder).json
    assert not hub.heard
    assert succeeds(home, *words, "--model", BASE).json["loss"] == local["loss"]
    hub.is_down = True
    assert succeeds(home, *words, "--model", BASE).json["loss"] == local["loss"]
    hub.is_down = False
    hub.bases.add("us/other")
    assert "missing, or you have no access" in home.call(*words, "--model", "us/other").err


def test_the_base_that_an_adapter_names_gets_no_token(hub, base, home, tmp_path):
    peft = require("peft")
    net = require("transformers").AutoModelForCausalLM.from_pretrained(base.folder)
    net = peft.get_peft_model(net, peft.LoraConfig(task_type="CAUSAL_LM"))
    net.active_peft_config.base_model_name_or_path = BASE
    net.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    for file in base.folder.glob("tokenizer*"):
        shutil.copy(file, tmp_path / "adapter")
    story = write_story(tmp_path / "ours.txt", lines=20)
    succeeds(home, "evaluate", "--data", story, "--context=16", "--model", tmp_path / "adapter")
    assert not paths_with_token(hub)


@pytest.mark.parametrize("limit", ["gated", "private"])
def test_a_base_that_needs_an_account_keeps_a_swarm_closed(hub, base, found, limit):
    setattr(base, limit, True)
    founder = found()
    for words in (("publish", "--yes"), ("invite", "--public")):
        refused = founder.call(*words)
        assert (refused.code != 0, "gated or private" in refused.err) == (True, True), words
    assert (founder.folder.swarm_state().profile, founder.folder.swarm_state().openings) == (None, 0)
    assert founder.invite()
    succeeds(founder, "publish", "--invite-only", "--yes")
    setattr(base, limit, False)
    hub.is_down = True
    assert "not known whether" in founder.call("publish", "--open", "--yes").err
    hub.is_down = False
    succeeds(founder, "publish", "--open", "--yes")
    assert founder.folder.swarm_state().profile.invite


@pytest.mark.parametrize("size", [100, 20_000], ids=["in git", "in the store"])
def test_a_range_takes_one_request_which_also_checks_the_hash(hub, tmp_path, size):
    (file := tmp_path / "set" / "train.txt").parent.mkdir()
    file.write_bytes(bytes(range(100)) * (size // 100))
    pinned = data_sets.list_files(hub.add("us/stories", file.parent)).hub
    hub.heard.clear()
    assert data_sets.read_range(pinned, HubRange(0, 50, 53)) == bytes([50, 51, 52])
    assert [method for method, path, _ in hub.heard if not path.startswith("/cdn/")] == ["GET"]
    other = replace(pinned, files=(replace(pinned.files[0], etag="0" * len(pinned.files[0].etag)),))
    with pytest.raises(data_sets.HubError, match="has changed"):
        data_sets.read_range(other, HubRange(0, 50, 53))


def test_a_mirror_that_sends_no_hash_with_the_bytes_is_asked_for_it(hub, tmp_path):
    class Mirror(Handler):
        def send_header(self, name, value):
            if self.command == "HEAD" or "ETag" not in name:
                super().send_header(name, value)

    hub.RequestHandlerClass = Mirror
    (tmp_path / "set").mkdir()
    (tmp_path / "set" / "train.txt").write_bytes(b"first")
    pinned = data_sets.list_files(hub.add("us/stories", tmp_path / "set")).hub
    assert data_sets.read_range(pinned, HubRange(0, 1, 3)) == b"ir"
    hub.repositories["us/stories"].stale_etags["train.txt"] = "0" * 40
    with pytest.raises(data_sets.HubError, match="has changed"):
        data_sets.read_range(pinned, HubRange(0, 1, 3))


@pytest.mark.parametrize("stalled", ["/datasets/us/stories/tree/", f"/models/{BASE}/"])
def test_a_listing_that_stalls_is_given_up(hub, base, monkeypatch, stalled):
    is_over = Event()

    class Stalling(Handler):
        def do_GET(self):  # noqa: N802
            super().do_GET() if stalled not in self.path else is_over.wait(600)

    hub.RequestHandlerClass = Stalling
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 0.05)
    monkeypatch.setattr("time.sleep", lambda _: None)
    try:
        listed = lambda: data_sets.list_files(hub.add("us/stories", base.folder))  # noqa: E731
        with pytest.raises(ConfigError, match="Timeout"):
            listed() if "datasets" in stalled else base_model.pin(text.Config(model=BASE))
    finally:
        is_over.set()
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 600)
    assert data_sets.list_files(hub.add("us/other", base.folder)).hub.files
