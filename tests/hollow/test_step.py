"""The step of `350m` on an RTX 4060 under Windows, and on smaller cards."""

import os
import subprocess
import sys
from functools import partial

import pytest

from lab.hollow import card, models
from p2ptrain.models.gpt import SIZES
from p2ptrain.planning.hardware import named_card
from p2ptrain.protocol.limits import MIB
from p2ptrain.trainer import activity

pytestmark = pytest.mark.filterwarnings("ignore")  # the compiler's own

RELEASED_KERNELS = 386_000
"""Of a step of 65,536 tokens in 14b9c057."""


def whole_step(engine, count):
    """Return what `count` gives for 64 examples, from steps of 6 and 8. Each example costs the same."""
    engine.tuner = None  # or a trial might be counted
    six, eight = (count(partial(models.step, engine, examples)) for examples in (6, 8))
    return six + 29 * (eight - six)


def counted_s(step):
    with card.counting() as costs:
        step()
    assert "_scaled_dot_product_efficient_attention" in costs.names
    return costs.seconds(named_card("RTX 4060"))


def test_a_context_of_1024_fits_twice_and_takes_the_planned_time():
    engine = models.settled(models.engine(batch_size=6))
    assert str(engine.tuner) == "micro-batches of 2, in bf16"
    assert engine.trainer.is_lean
    planned_s = named_card("RTX 4060").step_s(SIZES["350m"]._replace(context=1024, qk_norm=True), 64)
    assert whole_step(engine, counted_s) == pytest.approx(planned_s, rel=0.15)


def test_a_step_never_waits_for_the_card():
    engine = models.settled(models.engine("15m", batch_size=2))
    waits = card.counter("waits").value
    engine.trainer.take_step()
    assert card.counter("waits").value == waits


@pytest.mark.thorough
def test_a_context_of_2048_needs_no_recomputing():
    engine = models.settled(models.engine(context=2048, batch_size=2))
    assert str(engine.tuner) == "micro-batches of 1, in bf16"


@pytest.mark.thorough
def test_compiled_it_launches_a_third_of_the_released_kernels():
    engine = models.settled(models.engine(compiles=True, batch_size=6))
    assert str(engine.tuner) == "micro-batches of 2, in bf16, compiled"
    assert activity.slowed == {}
    assert whole_step(engine, card.kernels_of) <= RELEASED_KERNELS / 3


@pytest.mark.thorough
@pytest.mark.parametrize("lora", [0, 16])
def test_a_pretrained_model_compiles(lora):
    engine = models.settled(models.engine("SmolLM2-135M", compiles=True, lora=lora, batch_size=1))
    assert str(engine.tuner) == "micro-batches of 1, in bf16, compiled"
    assert activity.slowed == {}


@pytest.mark.thorough
def test_it_trains_while_a_browser_holds_800_mib():
    card.counter("taken").value = 800 * MIB
    assert models.step(models.settled(models.engine(batch_size=2))).step > 1


@pytest.mark.thorough
def test_it_trains_on_an_rtx_2060_under_windows():
    """Torch asks what the card is only once in a process."""
    script = "from lab.hollow.models import *; print(settled(engine(batch_size=2)).tuner)"
    rtx_2060 = {"CARD_SM": "75", "CARD_MIB": "6144", "CARD_FREE_MIB": "5105"}
    printed = subprocess.check_output([sys.executable, "-c", script], env=os.environ | rtx_2060, text=True)
    assert "in fp16" in printed
