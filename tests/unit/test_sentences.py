"""Notes formatted for the user."""

import pytest

from p2ptrain.daemon.reporting.logs import SENTENCES, sentence
from p2ptrain.protocol.effects import Note

NAMES = {"k3f7q2xw": "coral-lynx"}


@pytest.mark.parametrize(
    ("event", "fields", "words"),
    [
        ("peer_up", {"peer": "k3f7q2xw"}, "coral-lynx is connected"),
        ("averaged", {"peer": "k3f7q2xw", "loss": 0.51234}, "averaged with coral-lynx: loss 0.5123"),
        ("averaged", {"peers": 4, "loss": 0.5, "before": 1.0}, "averaged across 4 peers: loss 0.5"),
        ("tested", {"loss": 0.5, "accuracy": float("nan")}, "on test data: loss 0.5, accuracy —"),
        ("resumed", {}, "resumed"),
        ("saved", {}, "saved"),
        ("own_event", {"from": ("a", "b"), "new_loss": 0.25}, "own event: from a, b, new loss 0.25"),
        ("peer_down", {"peer": "k3f7q2xw", "reason": "{peer.__class__} {0}"}, None),
    ],
)
def test_a_note_is_reported(event: str, fields: dict[str, object], words: str | None) -> None:
    said = sentence(Note(event, fields), lambda letters: NAMES.get(letters, letters))
    assert said == (words or "coral-lynx disconnected: {peer.__class__} {0}")


def test_templates_are_lower_case_without_a_full_stop() -> None:
    for forms in SENTENCES.values():
        assert all(form[0].islower() or form[0] == "{" for form in forms)
        assert all(not form.endswith(".") for form in forms)
