"""Invalid arguments give a message, a fix and exit code 2, and leave nothing half done."""

import math
from pathlib import Path

import pytest

from lab.daemon.helpers import Home, Outcome, p2ptrain
from p2ptrain.home.swarms import Swarms
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest


def assert_refused(outcome: Outcome, *words: str) -> None:
    assert outcome.code == 2, outcome
    assert outcome.out == ""
    for word in words:
        assert word in outcome.err, outcome.err


UNKNOWN = [
    (["--task", "fasion"], ["`fasion`", "`fashion`"]),
    (["--task", "zebra"], ["`zebra`", "digits, fashion"]),
    (["--task", "nowhere:task"], ["`nowhere:task`", "install"]),
    (["--task", "digits", "--set", "lrr=1"], ["`lrr`", "`lr`"]),
    (["--task", "digits", "--set", "lr=fast"], ["digits", "`lr`", "number"]),
    (["--strategy", "gosip"], ["`gosip`", "gossip"]),
    (["--strategy-set", "exchange_step=5"], ["`exchange_step`", "`exchange_steps`"]),
    (["--strategy-set", "exchange_steps=-1"], ["`gossip`", "at least 0"]),
    (["--spread-set", "perod_s=1"], ["`perod_s`", "`period_s`"]),
    (["--strategy-set", "exchange_steps"], ["`exchange_steps` is not name=value"]),
    (["--set", "lr=[1]"], ["`lr`"]),
    (["--codec", "f16"], ["'f16' is not one of", "bf16"]),
    (["--target-loss", "nan"], ["target"]),
    (["--parts", "0"], ["parts"]),
    (["--parts", "-3"], ["parts"]),
    (["--steps", "-1"], ["steps"]),
    (["--seed", "-1"], ["seed"]),
]
unknown = pytest.mark.parametrize(("options", "words"), UNKNOWN, ids=[" ".join(o) for o, _ in UNKNOWN])


@unknown
def test_swarm_create_rejects_invalid_options_and_creates_nothing(
    options: list[str], words: list[str], home: Home
) -> None:
    assert_refused(home.call("swarm", "create", *options), *words)
    assert home.call("swarm", "list", "--json").json["swarms"] == []


@unknown
def test_simulate_rejects_invalid_options(options: list[str], words: list[str]) -> None:
    named = options[1] if options[0] == "--task" else "digits"
    rest = options[2:] if options[0] == "--task" else options
    assert_refused(p2ptrain("simulate", named, "--peers", "2", "--steps", "1", *rest), *words)


@pytest.mark.parametrize("text", ["soon", "1..2s", "-3h", "", "5", "1h-", ".", "99999999999d", "0s"])
def test_an_invalid_invite_duration_is_rejected(text: str, home: Home) -> None:
    home.found(task="digits")
    assert_refused(home.call("invite", "--expires", text), "--expires")


@pytest.mark.parametrize("text", ["fast", "1.2.3MB", "-1", ".", "5 parsecs"])
def test_an_invalid_rate_is_rejected(text: str) -> None:
    assert_refused(p2ptrain("simulate", "toy", "--upload", text), "16Mbit")


@pytest.mark.parametrize("text", ["150%", "-0.1", "half", "nan", "inf"])
def test_an_invalid_share_is_rejected(text: str) -> None:
    assert_refused(p2ptrain("simulate", "toy", "--loss", text), "30%")


@pytest.mark.parametrize(
    "option",
    ["--loss", "--duplicate", "--reorder", "--churn", "--partition", "--slow", "--clock-jumps"],
)
def test_a_fault_rate_of_100_percent_is_valid(option: str) -> None:
    done = p2ptrain("simulate", "toy", "--peers", "4", "--for", "10s", option, "100%", "--json")
    assert done.code == 0, done.err
    assert not math.isnan(done.json["virtual_s"])


@pytest.mark.parametrize("option", ["--latency=0s", "--upload=0", "--step-time=0s", "--for=0s"])
def test_a_quantity_of_zero_is_valid(option: str) -> None:
    assert p2ptrain("simulate", "toy", "--peers", "3", "--for", "5s", "--steps", "10", option).code == 0


@pytest.mark.parametrize("impossible", ["--liars=100%", "--session=0s", "--peers=0"])
def test_an_impossible_scenario_is_rejected(impossible: str) -> None:
    assert_refused(p2ptrain("simulate", "toy", impossible), impossible.partition("=")[0])


def test_start_with_an_unknown_task_makes_no_swarm(home: Home) -> None:
    assert_refused(home.call("start", "--task", "fasion"), "`fasion`", "did you mean `fashion`?")
    assert home.call("swarm", "list", "--json").json["swarms"] == []


def test_start_rejects_another_task_for_an_existing_swarm(home: Home) -> None:
    """Silently training a different task would be worse."""
    home.found(task="digits")
    assert_refused(home.call("start", "--task", "fashion"), "`test`", "digits", "swarm create --task fashion")


def test_an_unknown_swarm_name_lists_the_known_ones(home: Home) -> None:
    assert_refused(home.call("start", "friends"), "`p2ptrain start`")
    home.found(task="digits")
    assert_refused(home.call("start", "friends"), "`friends`", "test (")


def test_an_ambiguous_swarm_name_is_rejected(home: Home) -> None:
    home.found(task="digits")
    home.found(task="digits")
    assert_refused(home.call("swarm", "show", "test"), "more than one")
    ids = [swarm["id"] for swarm in home.call("swarm", "list", "--json").json["swarms"]]
    assert [home.call("swarm", "show", id_[:8], "--json").json["id"] for id_ in ids] == ids


def test_an_unusable_home_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert_refused(p2ptrain("--home", tmp_path / "file", "swarm", "create"), "home folder", "--home")


def test_an_unwritable_json_file_is_reported(home: Home, tmp_path: Path) -> None:
    home.found(task="digits")
    assert_refused(home.call("swarm", "list", "--json", tmp_path / "no" / "answer.json"), "cannot be written")


@pytest.mark.parametrize("work", ["simulate toy --json", "task run digits --json", "task run digits --save"])
def test_output_files_are_checked_before_the_work_starts(work: str, tmp_path: Path) -> None:
    outcome = p2ptrain(*work.split(), tmp_path / "no" / "answer.json")
    assert_refused(outcome, "cannot be written")
    assert outcome.err.startswith("error: ")


@pytest.mark.parametrize("option", ["--picture", "--json"])
def test_the_demo_checks_its_output_files_first(option: str, tmp_path: Path) -> None:
    for place in (tmp_path / "no" / "file", tmp_path):
        assert_refused(p2ptrain("demo", "--peers", "2", option, place), "cannot be written")


@pytest.mark.parametrize("option", ["--steps=-5", "--steps=0", "--seed=-1"])
def test_invalid_demo_options_are_rejected(option: str) -> None:
    assert_refused(p2ptrain("demo", "--peers", "2", option), option.partition("=")[0])


@pytest.mark.parametrize("count", ["-5", "many"])
def test_an_invalid_log_line_count_is_rejected(count: str, home: Home) -> None:
    assert_refused(home.call("logs", "-n", count), "-n")


def test_swarm_names_cannot_inject_terminal_codes(home: Home) -> None:
    """The inviter controls the manifest."""
    identity = Identity.create()
    home.home.joinpath("swarms").mkdir()
    identity.save(home.home / "identity.pem")
    evil = Manifest(name="a\x1b[2Jb\nc\u202e", task="x:\x1b[3J")
    Swarms(home.home / "swarms").create(evil, identity, seed=1)
    for command in (["swarm", "list"], ["swarm", "show"], ["swarm", "leave", "a·[2Jb·c·", "--yes"]):
        outcome = home.call(*command)
        assert outcome.code == 0, outcome.err
        assert "a·[2Jb·c·" in outcome.out + outcome.err
        assert not {"\x1b", "\u202e"} & set(outcome.out + outcome.err)
