"""Custom loops with pretrained weights, and swarms on user files, with real daemons."""

import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import p2ptrain
from lab.daemon.helpers import until
from lab.own_files import customers, own_cache, write_table  # noqa: F401
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.trainer.training.learning_rate import LoopGain
from tests.daemon.forked_attach import forked_attach  # noqa: F401

pytestmark = pytest.mark.usefixtures("forked_trainers")

HELD_OUT = {"x": torch.eye(8), "label": torch.arange(8) % 2}


class Adapted(nn.Module):
    """8 MB of frozen bf16, and a head that no module can reinitialise."""

    def __init__(self, base_seed=0, dtype=torch.bfloat16):
        super().__init__()
        base = torch.rand(500_000, 8, generator=torch.Generator().manual_seed(base_seed))
        self.base = nn.Parameter(base.to(dtype), requires_grad=False)
        self.head = nn.Parameter(torch.randn(8, 2))

    def forward(self, x):
        return x @ self.base[:8].float() @ self.head


def disk(home):
    return sum(one.stat().st_size for one in home.home.rglob("*") if one.is_file())


def test_members_start_from_the_founders_weights_and_fetch_frozen_ones_only_if_needed(
    homes, caplog, monkeypatch
):
    a, b, nets = homes("a"), homes("b"), [Adapted(), Adapted(), Adapted(base_seed=1)]
    first = nets[0].head.clone()
    with p2ptrain.attach(nets[0], swarm="t", home=a.home, held_out=HELD_OUT, steps=60) as founder:
        assert torch.equal(nets[0].head, first)
        monkeypatch.setenv("P2PTRAIN_INVITE", a.invite())
        with p2ptrain.attach(nets[1], swarm="t", home=b.home, held_out=HELD_OUT) as friend:
            assert torch.equal(nets[1].head, first)
            assert "replace" in caplog.text
            until(lambda: all([founder.wait_for(1, 0.1), friend.wait_for(1, 0.1)]), "they do not connect")
            nets[1].head.data *= 0.99
            for _ in range(60):
                founder.step()
                friend.step()
            until(lambda: all([founder.finish(0.1), friend.finish(0.1)]), "they do not agree")
            assert torch.allclose(nets[0].head, nets[1].head, atol=2e-3)
            assert max(a.now().bytes_sent, disk(a), disk(b)) < 10**6
        with pytest.raises(ManifestError, match=r"torch.float16.*torch.bfloat16"):
            p2ptrain.attach(Adapted(dtype=torch.float16), home=b.home, held_out=HELD_OUT)
        with ThreadPoolExecutor(1) as pool:
            joining = pool.submit(p2ptrain.attach, nets[2], home=b.home, held_out=HELD_OUT)
            until(lambda: founder.wait_for(9, 0.1) or joining.done(), "the base model does not arrive")
            joining.result().close()
    assert torch.equal(nets[2].base, nets[0].base)


SCRIPT = """
import sys, torch, p2ptrain
net = torch.nn.Linear(8, 2)
swarm = p2ptrain.attach(net, swarm="t", home=sys.argv[1], evaluate=lambda net: net.bias[0], steps=9)
for _ in range(7):
    net.bias.data.fill_(swarm.steps + 1)
    swarm.step()
"""


def test_work_survives_without_close_and_a_finished_swarm_is_not_trained_again(home, tmp_path, caplog):
    done = subprocess.run([sys.executable, "-c", SCRIPT, home.home], capture_output=True, check=True)
    assert done.stderr == b""
    assert home.call("evaluate", "--json", "-").json["loss"] == 7
    assert home.call("export", "-o", tmp_path / "w.safetensors").code == 0
    assert load_file(tmp_path / "w.safetensors")["bias"].tolist() == [7, 7]
    net, given = nn.Linear(8, 2), {"swarm": "t", "home": home.home, "held_out": HELD_OUT}
    with p2ptrain.attach(net, **given, sample=lambda net, prompt: f"{prompt} {net.bias[0]}") as swarm:
        with ThreadPoolExecutor(1) as pool:
            tried = pool.submit(home.call, "try", "bias")
            until(lambda: swarm.wait_for(9, 0.1) or tried.done(), "it shows nothing")
        assert tried.result().out == "bias 7.0\n"
        assert list(swarm.remaining()) == [7, 8]
        assert not swarm.finish()
        assert "no other member took part" in caplog.text
    with p2ptrain.attach(net, **given) as swarm:
        net.bias.data += 1
        with pytest.raises(ConfigError, match="has finished"):
            swarm.step()
        assert (swarm.finish(), net.bias.tolist()) == (False, [7, 7])


def test_a_table_is_trained_by_two_peers_and_exported_for_pandas(homes, tmp_path):
    a, b, file = homes("a"), homes("b"), write_table(tmp_path / "a.csv")
    assert "--data" in a.call("start", "--task", "table").err
    words = "start", "--task", "table", "--data", str(file), "--set", "target=churned"
    a.start(*words)
    a.call("config", "set", "limits.duty", "25%")  # it trains while its friend gets ready
    assert "nothing to do" in a.call(*words).err
    assert str(tmp_path).encode() not in a.folder.record().manifest
    rows = customers()
    rows[0][2], rows[1][4] = "price", "maybe"
    for expected in ("this table lacks fee", "only here: maybe; the swarm has no, yes"):
        assert (
            expected
            in b.call("join", a.invite(), "--yes", "--data", write_table(tmp_path / "b.csv", rows)).err
        )
        rows[0][2] = "fee"
    assert "start --data" in b.call("join", a.invite(), "--yes").err
    assert "--data" in b.call("start").err
    b.start("start", "--data", str(write_table(tmp_path / "b.csv", customers(90))))
    b.until(lambda status: status.notes.get("averaged") and status.node.step > 300, "they do not average")
    assert b.terminate() == a.terminate() == 0
    assert b.call("try", "plan=Plus, fee=12").out.startswith("churned = yes")
    assert "already exists" in b.call("export", "--as", "state_dict", "-o", tmp_path).err
    assert "`--as state_dict`" in b.call("export", "--as", "timm", "-o", tmp_path / "out").err
    assert b.call("export", "--as", "state_dict", "-o", tmp_path / "out").code == 0
    frame = pytest.importorskip("pandas").read_csv(file)
    assert runpy.run_path(str(tmp_path / "out" / "predict.py"))["predict"](frame) == list(frame.churned)
    restored = homes("restored")
    a.call("identity", "backup", tmp_path / "backup")
    restored.call("identity", "restore", tmp_path / "backup")
    schema, splits = sorted(one.name for one in restored.folder.files.iterdir())
    assert (len(schema), splits) == (64, "splits-rows")


def test_gain_scales_steps_without_changing_the_learning_rate():
    weight = nn.Parameter(torch.zeros(1))
    weight.grad, optimizer = torch.ones(1), torch.optim.SGD([weight], lr=1.0)
    hooks = LoopGain(optimizer)
    for gain, expected in ((None, -1), (2.0, -3), (9.0, -7)):
        hooks.gain = gain
        optimizer.step()
        assert (weight.item(), optimizer.param_groups[0]["lr"]) == (expected, 1.0)
    assert hooks.signal.pop_share() == 1
    hooks.remove()
    optimizer.step()
    assert weight.item() == -8
