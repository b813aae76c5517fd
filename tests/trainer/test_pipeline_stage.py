"""A pipeline stage validates its neighbours' frames, and ends with a reason if they are unusable."""

import time

import msgspec
import pytest
import torch

from lab.trainer.helpers import InspectedEngine, weights
from p2ptrain.protocol.effects import Halt, Stage
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import LearnFailed, Staged
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.torch_learner import pump, setup_of
from p2ptrain.trainer.process.messages import PipelineSide, StreamClosed, StreamReceived
from p2ptrain.trainer.process.worker import HEAD, StageFramer
from p2ptrain.trainer.training import pipeline_stage
from p2ptrain.trainer.training.pipeline_stage import BackwardFrame, ForwardFrame, PipelineStage
from p2ptrain.trainer.weights import codecs
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from tests.helpers import peer


def engine(number: int = 0, **config: object) -> InspectedEngine:
    manifest = Manifest(name="t", task="digits", steps=9, task_config={"dropout": 0.0, **config})
    return InspectedEngine(setup_of(manifest, number), MemoryBlobs())


def stage(at: int, steps: int = 3, name: str = "0" * 32) -> Stage:
    """Return a stage of a two-stage pipeline. The digits model has two layers."""
    before, after = (None, peer(2)) if at == 0 else (peer(1), None)
    return Stage("s", name, (at, at + 1), before, after, steps, 4, "f32", 5.0, 5.0)


def part(at: int, steps: int = 3, one: InspectedEngine | None = None, **config: object) -> PipelineStage:
    one = one or engine(at, **config)
    assert one.begin(stage(at, steps)) is None
    assert one.part is not None
    return one.part


def first_frame(head: PipelineStage) -> ForwardFrame:
    assert head.work()
    side, data = head.outbox.popleft()
    frame = pipeline_stage.decode_frame(data)
    assert side is PipelineSide.AFTER
    assert isinstance(frame, ForwardFrame)
    return frame


def test_two_stages_take_all_steps_and_agree_on_the_loss() -> None:
    parts = [part(0), part(1)]
    for _ in range(3):
        assert pump(parts) > 0
    first, last = (one.answer for one in parts)
    assert first is not None
    assert last is not None
    assert (first.taken, first.reason, first.step) == (last.taken, last.reason, last.step) == (3, "", 3)
    assert first.loss == pytest.approx(last.loss, rel=1e-12)


def changed(frame: ForwardFrame | BackwardFrame, **changes: object) -> bytes:
    return pipeline_stage.encode_frame(msgspec.structs.replace(frame, **changes))


BAD_FORWARD = {
    "no frame": lambda frame: b"\x00rubbish",
    "out of turn": lambda frame: changed(frame, index=1),
    "of another step": lambda frame: changed(frame, step=1),
    "too many": lambda frame: changed(frame, count=5),
    "of another shape": lambda frame: changed(frame, shape=(*frame.shape[:-1], frame.shape[-1] + 1)),
    "of more dimensions": lambda frame: changed(frame, shape=(1, *frame.shape)),
    "too short": lambda frame: changed(frame, numbers=frame.numbers[:-4]),
    "not finite": lambda frame: changed(frame, numbers=b"\x00\x00\xc0\x7f" * (len(frame.numbers) // 4)),
    "of fewer examples than the batch": lambda frame: changed(
        frame, shape=(1, frame.shape[1]), numbers=frame.numbers[: 4 * frame.shape[1]]
    ),
    "without a batch": lambda frame: changed(frame, batch=b"\xc1"),
    "with an empty batch": lambda frame: changed(frame, batch=b"\x90"),
    "a gradient": lambda frame: pipeline_stage.encode_frame(
        BackwardFrame(0, 0, 0.0, frame.shape, frame.numbers)
    ),
}


@pytest.mark.attack
@pytest.mark.parametrize("spoil", BAD_FORWARD.values(), ids=BAD_FORWARD)
def test_unusable_activations_end_the_stage(spoil) -> None:
    one = engine(1)
    frame, last, before = first_frame(part(0)), part(1, one=one), weights(one)
    last.receive(PipelineSide.BEFORE, spoil(frame))
    last.work()
    assert last.answer is not None
    assert last.answer.silent == peer(1)
    assert last.answer.taken == 0
    assert torch.equal(weights(one), before)


@pytest.mark.attack
def test_labels_that_do_not_exist_are_refused() -> None:
    """An invalid index would make a CUDA device unusable."""
    frame, last = first_frame(part(0)), part(1)
    packed = msgspec.msgpack.decode(frame.batch)
    packed[1][2] = (10_000).to_bytes(8, "little") * packed[1][1][0]
    last.receive(PipelineSide.BEFORE, changed(frame, batch=msgspec.msgpack.encode(packed)))
    last.work()
    assert last.answer is not None
    assert "out of range" in last.answer.reason


@pytest.mark.attack
@pytest.mark.parametrize(
    "spoil",
    [
        lambda frame: changed(frame, index=3),
        lambda frame: changed(frame, shape=frame.shape[::-1]),
        lambda frame: changed(frame, loss=torch.nan),
        lambda frame: changed(frame, numbers=b"\x00\x00\xc0\x7f" * (len(frame.numbers) // 4)),
    ],
)
def test_unusable_gradients_end_the_stage(spoil) -> None:
    head, last = part(0), part(1)
    last.receive(PipelineSide.BEFORE, pipeline_stage.encode_frame(first_frame(head)))
    last.work()
    back = pipeline_stage.decode_frame(last.outbox.popleft()[1])
    head.receive(PipelineSide.AFTER, spoil(back))
    head.work()
    assert head.answer is not None
    assert head.answer.silent == peer(2)


@pytest.mark.attack
def test_a_flooding_neighbour_is_stopped() -> None:
    last = part(1)
    for _ in range(20):
        last.receive(PipelineSide.BEFORE, b"x")
    assert last.answer is not None
    assert last.answer.silent == peer(1)


def test_local_divergence_blames_no_peer() -> None:
    one = engine()
    head = part(0, one=one)
    one.trainer.vector.flat.fill_(torch.nan)
    head.work()
    assert head.answer is not None
    assert head.answer.silent is None
    assert "not finite" in head.answer.reason
    assert not head.outbox


def test_halt_ends_a_stage_between_micro_batches() -> None:
    one = engine()
    one.begin(stage(0))
    assert one.part is not None
    one.part.work()
    answer = one.begin(Halt())
    assert isinstance(answer, Staged)
    assert answer.taken == 0
    assert "stopped" in answer.reason
    assert one.part is None


@pytest.mark.parametrize("layers", [(0, 2), (1, 1), (-1, 1), (0, 3)])
def test_layers_that_do_not_fit_are_refused(layers: tuple[int, int]) -> None:
    one = Stage("s", "0" * 32, layers, None, peer(2), 3, 4, "f32", 5.0, 5.0)
    assert isinstance(engine().begin(one), LearnFailed)


def test_a_small_batch_has_fewer_micro_batches() -> None:
    parts = [part(0, batch_size=3), part(1, batch_size=3)]
    pump(parts)
    assert [one.taken for one in parts] == [1, 1]


# -- bytes -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 7, 100_000])
def test_frames_go_through_the_pipe_in_any_chunks(size: int) -> None:
    head, last = StageFramer(part(0)), StageFramer(part(1))
    until = time.monotonic() + 20
    while (head.stage.answer is None or last.stage.answer is None) and time.monotonic() < until:
        for one, other, side in ((head, last, PipelineSide.BEFORE), (last, head, PipelineSide.AFTER)):
            one.stage.work()
            for message in one.outgoing():
                if not isinstance(message, Staged):
                    for at in range(0, len(message.data), size):
                        other.receive(StreamReceived("s", side, message.data[at : at + size]))
    assert head.stage.taken == last.stage.taken == 3


@pytest.mark.attack
def test_an_oversized_frame_ends_the_stage() -> None:
    last = StageFramer(part(1))
    last.receive(StreamReceived("s", PipelineSide.BEFORE, HEAD.pack(2**31)))
    assert last.stage.answer is not None
    assert last.stage.answer.silent == peer(1)


def test_a_closed_stream_ends_the_stage_and_assigns_blame() -> None:
    for is_at_fault, silent in ((True, peer(1)), (False, None)):
        last = StageFramer(part(1))
        last.receive(StreamClosed("another", PipelineSide.BEFORE, "gone", True))
        assert last.stage.answer is None
        last.receive(StreamClosed("s", PipelineSide.BEFORE, "gone", is_at_fault))
        assert last.stage.answer is not None
        assert last.stage.answer.silent == silent


@pytest.mark.parametrize("codec", ["f32", "bf16", "int8"])
def test_values_round_trip(codec: str) -> None:
    numbers = torch.randn(5, 7)
    found = codecs.find(codec)
    back = pipeline_stage.decode_tensor(
        pipeline_stage.encode_tensor(numbers, found), (5, 7), found, torch.device("cpu")
    )
    assert torch.allclose(back, numbers, atol=0.05)
    with pytest.raises(WeightsError, match="not finite"):
        pipeline_stage.encode_tensor(numbers * torch.inf, found)
