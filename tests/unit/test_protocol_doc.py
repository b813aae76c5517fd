"""PROTOCOL.md matches the code, and released messages still decode."""

import re
from pathlib import Path

import pytest

from p2ptrain.membership.reputation import CLOSES, DISTRUST_S, DOUBLINGS_MAX, REFUSE_S
from p2ptrain.net.admission import state_gossip, swarm_state
from p2ptrain.net.channel import preamble
from p2ptrain.net.relay import client, server
from p2ptrain.net.relay import rendezvous as relay
from p2ptrain.net.relay.protocol import CALL_BYTES_MAX, CALL_S, PUNCH, RELAY, REVERSE
from p2ptrain.net.trust.certificates import DELEGATE_PREFIX
from p2ptrain.node.strategies import load, names
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.messages import CARRIES, KINDS, STRATEGY_KIND_FIRST, Message, Offer
from p2ptrain.protocol.signed_envelope import Opener, Verified
from p2ptrain.sim.host import SWARM, SimVerifier
from tests.golden.write import AUTHOR, BOOT, FOLDER, STRATEGIES, codec, messages

PAGE = (Path(__file__).parents[2] / "docs" / "dev" / "PROTOCOL.md").read_text(encoding="utf-8")

SECTIONS: dict[str, type[Message]] = {
    f"{type_.__name__}, kind {kind}": type_ for kind, type_ in KINDS.items()
}
PRIVATE = [message for name in names() for message in load(name).messages]

EXAMPLES = [("restart", name, message) for name, message in messages().items()]
EXAMPLES += [(strategy, name, m) for strategy, found in STRATEGIES.items() for name, m in found.items()]


def section(title: str) -> str:
    assert f"### {title}\n" in PAGE, f"the page has no section `{title}`"
    return re.split(r"^#+ ", PAGE.split(f"### {title}\n")[1], maxsplit=1, flags=re.MULTILINE)[0]


def documented(text: str) -> list[str]:
    return re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE)


@pytest.mark.parametrize("title", SECTIONS)
def test_every_message_and_field_is_described_in_order(title: str) -> None:
    fields = list(SECTIONS[title].__struct_fields__)
    inner = list(Offer.__struct_fields__) if "offer" in fields else []
    assert documented(section(title)) == fields + inner


def test_no_message_is_described_that_does_not_exist() -> None:
    assert re.findall(r"^### (.*)$", PAGE, re.MULTILINE) == list(SECTIONS)


@pytest.mark.parametrize("offence", Offence)
def test_every_offence_is_described_with_its_consequence(offence: Offence) -> None:
    assert f"| {offence} | {'yes' if CLOSES[offence] else 'no'} |" in PAGE


@pytest.mark.parametrize(
    "figure",
    [
        f"{limits.FRAME_BYTES_MAX:,} bytes",
        f"highest {limits.REPLAY_WINDOW:,} sequence numbers",
        f"at most {limits.REPORTS_PER_NEWS_MAX} envelopes",
        f"at most {limits.CONTACTS_PER_MESSAGE_MAX} envelopes",
        f"at most {limits.CERTIFICATE_BYTES_MAX:,} bytes",
        f"at most {limits.ADDRESSES_MAX} strings of at most {limits.ADDRESS_CHARS_MAX} characters",
        f"at most {limits.NAME_CHARS_MAX} characters",
        f"{limits.BLOB_CHUNK_BYTES} u32",
        f"{REFUSE_S:.0f} s",
        f"{DISTRUST_S:.0f} s",
        f"up to {2**DOUBLINGS_MAX} times",
        f"Kinds from {STRATEGY_KIND_FIRST} up",
        f"{server.RESERVATIONS_MAX} reservations and {server.SESSIONS_MAX} sessions",
        f"{server.SESSIONS_PER_PEER_MAX} per peer and {server.SESSIONS_PER_PAIR_MAX} per pair",
        f"after {server.IDLE_S:.0f} s of silence",
        f"up to {relay.RELAYS_MAX} relays",
        f"arrays of at most {CALL_BYTES_MAX:,} bytes",
        f"relay, within {CALL_S:.0f} s",
        f"ports for {client.MEET_S:.0f} s",
        f"once, for {preamble.TOKEN_S:.0f} s",
        f"`{preamble.MAGIC.decode()}`",
        *(f"| {kind.value} {kind.name.lower()} |" for kind in preamble.PreambleKind),
        *(f"| `{route}` |" for route in (REVERSE, PUNCH, RELAY)),
        f"state is at most {swarm_state.STATE_BYTES_MAX:,} bytes",
        f"at most {swarm_state.REVOKED_PEERS_MAX:,} peer ids",
        f"at most {swarm_state.REVOKED_INVITES_MAX} keys",
        f"at most {swarm_state.DELEGATES_MAX} certificates",
        f"DER, at most {swarm_state.DELEGATE_BYTES_MAX} bytes",
        f"one peer every {state_gossip.COMPARE_EVERY_S:.0f} s",
        f"common name `{DELEGATE_PREFIX}`",
    ],
)
def test_documented_limits_match_the_code(figure: str) -> None:
    assert figure in " ".join(PAGE.split())


def opened(strategy: str, name: str) -> Verified[Message] | None:
    raw = (FOLDER / f"{name}.bin").read_bytes()
    opener = Opener(SimVerifier(), SWARM, codec(strategy))
    if type({n: m for _, n, m in EXAMPLES}[name]) in CARRIES.values():
        return opener.open_statement(raw)
    return opener.receive(raw, AUTHOR)


@pytest.mark.parametrize(("strategy", "name", "message"), EXAMPLES, ids=[name for _, name, _ in EXAMPLES])
def test_golden_bytes_decode_to_the_original_message(strategy: str, name: str, message: Message) -> None:
    found = opened(strategy, name)
    assert found is not None
    assert (found.message, found.sender, found.boot, found.sequence) == (message, AUTHOR, BOOT, 1)


def test_every_message_has_a_golden_file_and_every_file_is_used() -> None:
    assert {type(message) for _, _, message in EXAMPLES} == {*SECTIONS.values(), *PRIVATE}
    assert sorted(f"{name}.bin" for _, name, _ in EXAMPLES) == sorted(p.name for p in FOLDER.glob("*.bin"))
