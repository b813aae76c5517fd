"""Writes a conversation as plain text, for a model without a chat template."""

import json
from functools import cache, partial

from jinja2 import Template
from jinja2.sandbox import ImmutableSandboxedEnvironment

from p2ptrain.data.records.kinds import Conversation, Record

END_TOKEN = "<|endoftext|>"  # noqa: S105 - not a password

PLAIN = (
    "{% if tools %}{{ 'tools: ' + (tools | tojson) + '\\n' }}{% endif %}"
    "{% for message in messages %}"
    "{% if not loop.first %}{{ '\\n' }}{% endif %}{{ message.role + ':' }}"
    "{% if message.content %}{{ ' ' + message.content }}{% endif %}"
    "{% for call in message.tool_calls or [] %}{{ ' ' + (call.function | tojson) }}{% endfor %}"
    "{% if message.role == 'assistant' %}{{ eos_token }}{% endif %}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '\\nassistant:' }}{% endif %}"
)
"""The template of a model that has none."""


@cache
def _plain() -> Template:
    environment = ImmutableSandboxedEnvironment()
    environment.filters["tojson"] = partial(json.dumps, ensure_ascii=False, default=str)
    return environment.from_string(PLAIN)


def as_document(record: Record, *, asks: bool = False, end: str = END_TOKEN) -> str:
    """Write a record for a model from scratch, which must learn from all of it."""
    if not isinstance(record, Conversation):
        return record if isinstance(record, str) else record.prompt + record.completion
    given = {"messages": record.messages, "tools": record.tools, "add_generation_prompt": asks}
    return _plain().render(**given, eos_token=end).removesuffix(end)
