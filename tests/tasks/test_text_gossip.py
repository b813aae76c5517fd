"""Members that bring their own texts to a real language model, under `gossip` with either objective."""

import lzma
from pathlib import Path

import pytest

from lab.own_files import own_cache
from p2ptrain.models.gpt import SCALE
from p2ptrain.protocol.effects import Evaluate
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario, build
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.strategies.gossip import slow_line
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders

pytestmark = pytest.mark.usefixtures(own_cache.__name__)

MANUAL = Path(__file__).parent / "python-manual" / "lines.txt.xz"
"""Stored, because each Python's own manual differs, and some of these comparisons are close."""

LINES = lzma.decompress(MANUAL.read_bytes()).decode().split("\n")
FIRST, SECOND = "\n".join(LINES[::2]), "\n".join(LINES[1::2])
SETTINGS = {"size": SCALE, "edition": 2, "context": 32, "batch_size": 8}


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that gives the founder's loss and host, and its comparisons' examples and steps."""
    monkeypatch.setattr("p2ptrain.data.config.SCALE_TEST_EXAMPLES", 128)

    def use(texts, number):
        (file := tmp_path / f"{number}.txt").write_text(texts[number], encoding="utf-8")
        monkeypatch.setenv(folders.OWN_VARIABLE, str(file))

    def run(texts, steps, late_s=0, step_s=0.3, upload=0, like=0, objective="own", seed=1):
        use(texts, 0)
        settings, compared = text.task.completed(SETTINGS), []
        manifest = Manifest(
            name="own",
            task="text",
            task_config=settings,
            strategy="gossip",
            codec=AUTO,
            steps=steps,
            seed=seed,
            objective=objective,
        )

        def learner(number):
            use(texts, number)
            return TorchLearner(manifest, number)

        def observe(host, _):
            found = [one for one in host.effects if isinstance(one, Evaluate) and len(one.refs) == 2]
            compared.extend((host.learner.step, one.examples_max) for one in found if host is founder)

        line = {"faults": Faults(upload=upload), "like": like}
        world = build(
            Scenario(manifest=manifest, peers=len(texts), seed=seed, step_s=step_s, **line), learner
        )
        founder, *others = world.hosts.values()
        world.observers.append(observe)
        if late_s:
            world.run(0)
            others[-1].crash()
            world.run(late_s)
            others[-1].start()
        world.run_until(world.has_finished, steps)
        assert world.has_finished()
        return founder.learner.score()[0], founder, [n for _, n in compared], [at for at, _ in compared]

    return run


def test_joining_pays_with_similar_texts(train):
    loss, founder, compared, _ = train([FIRST, SECOND], 120)
    alone_loss, alone, *_ = train([FIRST], 150)
    assert loss < alone_loss
    assert founder.world.now < alone.world.now
    assert "refused" not in founder.note_counts
    assert compared[0] == 32
    assert compared.count(8) > compared.count(32)


@pytest.mark.parametrize("line", [{}, {"late_s": 12}])
def test_learning_from_all_costs_similar_texts_nothing(train, line):
    """One seed's ratio is off by up to half a percent."""
    for_all = [train([FIRST, SECOND], 120, objective="all", seed=seed, **line) for seed in (1, 2)]
    for_own = [train([FIRST, SECOND], 120, seed=seed, **line) for seed in (1, 2)]
    assert sum(one[0] for one in for_all) < 1.01 * sum(one[0] for one in for_own)
    assert not any("refused" in one[1].note_counts for one in for_all)


def test_a_newcomer_is_not_avoided_for_its_untrained_weights(train):
    _, founder, _, steps = train([FIRST, SECOND], 80, late_s=12)  # at step 40
    assert founder.note_counts["refused"] == 1
    assert len({step // 8 for step in steps if step < 80}) >= 3  # three exchanges before the end


def test_frequent_exchanges_do_not_let_an_unrelated_text_in(train):
    loss, founder, compared, _ = train([FIRST, SECOND.upper()], 40)
    assert loss < 1.01 * train([FIRST], 40)[0]
    assert founder.note_counts["refused"] > founder.note_counts.get("averaged", 0)
    assert compared[:3] == [32, 8, 32]  # no refusal rests on a few examples


RARELY = {"step_s": 0.025, "upload": 140_000}  # 80 steps apart, of which a transfer takes 40


def notes(founder, name):
    return sorted(host.note_counts.get(name, 0) for host in founder.world.hosts.values())


def test_similar_texts_mix_although_the_first_exchanges_are_far_apart(train):
    loss, founder, *_ = train([FIRST, SECOND], 500, **RARELY)
    assert notes(founder, "caught_up") == [0, 1]
    assert notes(founder, "refused") == [1, 1]
    assert loss < train([FIRST], 500)[0]


def test_a_young_member_does_not_give_way_to_an_unrelated_text(train):
    _, founder, *_ = train([FIRST, SECOND.upper()], 120, step_s=0.07)
    assert min(notes(founder, "refused")) > 0
    assert notes(founder, "caught_up") == [0, 0]


def test_fragments_beat_whole_weights_on_a_slow_line(train, monkeypatch):
    slow = {"step_s": 0.1, "upload": 170_000, "like": 10**6}  # a transfer takes 60 steps
    loss, founder, *_ = train([FIRST, SECOND], 400, **slow)
    monkeypatch.setattr(slow_line, "asks_fragment", lambda *_: False)
    whole_loss, whole, *_ = train([FIRST, SECOND], 400, **slow)
    assert founder.note_counts["averaged"] > whole.note_counts["averaged"]
    assert loss < whole_loss
