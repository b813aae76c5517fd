"""A model's chat template comes from the founder, so it must not be able to reach Python."""

import pytest

from p2ptrain.data.records.kinds import BadRecordError, Conversation
from p2ptrain.data.tokens.template import render

TALK = Conversation([{"role": "user", "content": "Hello"}])


def test_a_template_reads_the_messages():
    assert render("{{ messages[0].content | upper }}", {}, TALK)[0] == "HELLO"


@pytest.mark.parametrize(
    "template", ["{{ messages.__class__.__mro__ }}", "{{ raise_exception.__globals__.keys() }}"]
)
def test_a_template_cannot_reach_pythons_internals(template):
    with pytest.raises(BadRecordError, match="unsafe"):
        render(template, {}, TALK)
