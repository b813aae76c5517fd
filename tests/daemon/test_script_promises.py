"""The promises of docs/SCRIPTS.md, for each framework and option."""

import gc
import logging
import multiprocessing
import os
from concurrent.futures import ThreadPoolExecutor
from threading import Timer

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

from lab.daemon.helpers import MARK, until
from p2ptrain import attach
from p2ptrain.attached import batches
from p2ptrain.attached.link import Link
from p2ptrain.home.swarms import free_port
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.trainer.libraries import require
from tests.daemon.forked_attach import forked_attach  # noqa: F401
from tests.daemon.scripts import SCRIPTS, STEPS, TRAIN, Member, Stream
from tests.systems import only_linux_has

pytestmark = [
    pytest.mark.filterwarnings("ignore"),  # the libraries warn about each other
    only_linux_has("a safe `fork`, by which these processes start"),
]

OPTIONS = "usual,accumulation,resuming,best model,EMA,early stopping,streaming,unfreezing,mixed precision"
OPTIONS = [*OPTIONS.split(","), "bf16 weights", "compile", "two ranks", "diloco"]
IMPORTS = {"Trainer": "transformers.trainer", "TRL": "trl.trainer.sft_trainer", "Lightning": "lightning"}


def table(*in_ci):
    cases = [*((name, option) for name in SCRIPTS for option in OPTIONS), ("Lightning", "two optimisers")]
    marked = [pytest.param(*one, marks=[pytest.mark.thorough] * (one not in in_ci)) for one in cases]
    return pytest.mark.parametrize(("name", "option"), marked)


def start(name, option, home, joins, **how):
    """Run a script in processes of its own. Return a function that waits for each rank's results."""
    require(IMPORTS.get(name, "accelerate")), require("torch._dynamo")
    ranks, out = range(1 + (option == "two ranks")), home.home / "out"
    out.mkdir()
    port = free_port()  # one that the system picks can go to any connection before rank 0 listens
    if joins is not None:
        joins = {
            "swarm": "t",
            "home": home.home,
            "strategy": "diloco" if option == "diloco" else "gossip",
        } | joins

    def main(rank):
        gc.freeze()
        logging.getLogger("p2ptrain.attach").addHandler(logging.FileHandler(home.home / "said"))
        require("accelerate.state").AcceleratorState._reset_state(True)
        job = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": 2, "LOCAL_WORLD_SIZE": 2, "MASTER_PORT": port}
        job |= {"MASTER_ADDR": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
        os.environ |= {MARK: str(home.home)} | {key: str(one) for key, one in job.items() if len(ranks) > 1}
        member = Member(joins, **how)
        torch.save(
            (*SCRIPTS[name](option, out, member), vars(member) | {"joins": None, "power_returns": None}),
            home.home / f"{rank}.pt",
        )

    processes = [
        multiprocessing.get_context("fork").Process(target=main, args=(at,), daemon=True) for at in ranks
    ]
    for one in processes:
        one.start()

    def results():
        for one in processes:
            one.join(150)
            assert one.exitcode == 0, (home.home / "said").read_text()
        return [torch.load(home.home / f"{at}.pt", weights_only=True) for at in ranks]  # noqa: TID251 - our own

    return results


def assert_equal(ours, theirs):
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


@table(("accelerate", "diloco"), ("TRL", "resuming"), ("Lightning", "usual"))
def test_alone_a_script_gives_what_it_gives_without_p2ptrain(homes, name, option):
    a, b = homes("a"), homes("b")
    runs = start(name, option, a, None), start(name, option, b, {}, pause_s=0.02)
    (weights, metrics, _), (ours, our_metrics, member) = (one()[0] for one in runs)
    assert_equal(ours, weights)
    assert (our_metrics, member["agreed"]) == (metrics, False)
    files, our_files = ({one.relative_to(home.home) for one in home.home.glob("out/**/*")} for home in (a, b))
    assert {one.name for one in files ^ our_files} <= {"swarm.ckpt"}


@table(("loop", "two ranks"), ("Trainer", "best model"), ("Lightning", "EMA"))
def test_a_pair_of_unequal_speeds_ends_with_equal_weights_or_is_told_why_not(homes, name, option):
    a, b = homes("a"), homes("b")
    pair = {"partners": 1, "power_returns": multiprocessing.get_context("fork").Barrier(2)}
    fast = start(name, option, a, {}, **pair)
    until(a.control.exists, "no daemon starts")
    slow = start(name, option, b, {"invite": a.invite()}, **pair, pause_s=0.05)
    (weights, _, first), *others = results = [*fast(), *slow()]
    for theirs, _, member in results:
        if option == "early stopping":
            assert (member["agreed"], f"of {STEPS}; `p2ptrain collect`" in member["disagreement"]) == (
                False,
                True,
            )
        else:
            assert (member["agreed"], member["disagreement"]) == (True, "")
            assert_equal(theirs, weights)
    assert not any(first["batches"][:3] == member["batches"][:3] for *_, member in others)
    assert "same batches" not in (a.home / "said").read_text()


X, LABELS = torch.eye(8), torch.arange(8) % 2


def attached(home, **given):
    net = nn.Linear(8, 2)
    return net, attach(net, swarm="t", home=home.home, **{"held_out": (X, LABELS), "steps": 6} | given)


def test_a_member_that_diverges_in_its_last_step_takes_its_partners_result(homes):
    a, b = homes("a"), homes("b")
    (net, founder), (other, friend) = attached(a), attached(b, invite=a.invite())
    with founder, friend, ThreadPoolExecutor(1) as pool:
        until(lambda: all([founder.wait_for(1, 0.1), friend.wait_for(1, 0.1)]), "they do not connect")
        for _ in range(5):
            founder.step(), friend.step()
        other.bias.data[0] = torch.nan
        founder.step(), friend.step()
        agreed = pool.submit(friend.finish, 120)
        assert (founder.finish(120), agreed.result()) == (True, True)
    assert_equal(other.state_dict(), net.state_dict())


@pytest.mark.parametrize("is_harmful", [False, True], ids=["a mean", "a harmful mean"])
def test_under_diloco_scripts_average_their_statistics_and_unfrozen_layers(homes, is_harmful):
    def member(home, value, **given):
        net = nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.BatchNorm1d(8))

        def evaluate(net):
            return 1 + is_harmful * (net[1].running_mean - value).abs()

        return net, attach(
            net, swarm="t", home=home.home, evaluate=evaluate, steps=6, strategy="diloco", **given
        )

    a, b = homes("a"), homes("b")
    (net, founder), (other, friend) = member(a, 1.0), member(b, 3.0, invite=a.invite())
    with founder, friend, ThreadPoolExecutor(1) as pool:
        until(lambda: all([founder.wait_for(1, 0.1), friend.wait_for(1, 0.1)]), "they do not connect")
        for model, value in ((net, 1.0), (other, 3.0)):
            model[0].requires_grad_().weight.data.fill_(value)
            model[1].running_mean.fill_(value)
        for _ in range(6):
            founder.step(), friend.step()
        agreed = pool.submit(friend.finish, 120)
        assert {founder.finish(120), agreed.result()} == {not is_harmful}
    for model, value in zip((net, other), (1.0, 3.0) if is_harmful else (2.0, 2.0), strict=True):
        assert model[0].weight.unique().tolist() == model[1].running_mean.unique().tolist() == [value]


def test_equal_batches_are_noticed_and_a_member_that_left_collects_the_result(homes, caplog, tmp_path):
    a, b = homes("a"), homes("b")
    (net, founder), (other, friend) = attached(a), attached(b, invite=a.invite())
    with founder:
        with friend:
            for at in range(5):
                net(X[at]), founder.step(), other(X[at]), friend.step()
            founder.step()
            until(lambda: founder.finish(0.1) or "same batches" in caplog.text, "nobody is warned")
            assert founder.disagreement.startswith("still waiting for")
        net.bias.data += 1
        assert (founder.finish(), " left after step" in founder.disagreement) == (False, True)
        with ThreadPoolExecutor(1) as pool:
            collected = pool.submit(b.call, "collect", "--timeout=100s")
            until(lambda: founder.finish(0.1), "nobody collects")
        assert collected.result().out.startswith("agreed")
    b.call("export", "-o", tmp_path / "w.safetensors")
    assert_equal(load_file(tmp_path / "w.safetensors"), net.state_dict())


def test_a_script_that_ends_before_its_daemon_has_read_the_pipe_is_saved(home, monkeypatch):
    def slowly(self, reply, send=Link.send):
        Timer(1, send, (self, reply)).start() if isinstance(reply, TrainerReady) else send(self, reply)

    monkeypatch.setattr(Link, "send", slowly)
    net, swarm = attached(home)
    swarm.step()
    swarm.close()
    saved = load_file(home.folder.checkpoint / "checkpoint.safetensors")
    assert torch.equal(saved["weights"], nn.utils.parameters_to_vector(net.parameters()))


def test_a_longer_run_after_a_trial_starts_over_and_an_error_shows_at_once(home, caplog):
    with attached(home, step=0)[1] as trial:
        assert len(list(trial.remaining())) == 6
    with attached(home, step=0, steps=9, held_out=None, evaluate=lambda _: 1 / 0)[1] as swarm:
        assert (swarm.steps, swarm.planned, "step 6 of the last run is kept" in caplog.text) == (0, 9, True)
        until(lambda: swarm.wait_for(1, 0.1) or "cannot help" in caplog.text, "the error stays in the log")
        assert (len(list(swarm.remaining())), "ZeroDivisionError" in swarm.disagreement) == (9, True)


@pytest.mark.parametrize(
    ("data", "planned", "first"), [(TRAIN, 0, 64), (Stream(), 5, 21), (Stream(), 99, 64)]
)
def test_a_sharded_loader_has_all_examples_from_another_place(data, planned, first):
    batches.shard(loader := DataLoader(data, 4), 1, planned)
    for _ in range(2):
        assert_equal(torch.cat([one for one in loader]), TRAIN.roll(-first, 0))  # noqa: C416 - it has no length
