"""Commands import only what they need, so that they start quickly."""

from lab.daemon.helpers import Home
from lab.own_files import own_cache, write_pictures, write_table  # noqa: F401
from tests.cli.loaded_modules import imported_by, loaded

HEAVY = {"torch", "numpy", "aiohttp", "cryptography"}


def test_help_loads_nothing_heavy() -> None:
    assert not HEAVY & loaded("--help", "--version", "start --help", "logs --help", "swarm --help")


def test_daily_commands_load_neither_torch_nor_a_network(home: Home) -> None:
    at = f"--home {home.home}"
    assert not HEAVY & loaded(
        *(f"{at} {name}" for name in ("status", "stop", "pause", "resume", "peers", "logs"))
    )


def test_commands_about_swarms_do_not_load_torch(home: Home) -> None:
    at = f"--home {home.home}"
    words = (
        "swarm create --task digits",
        "swarm list",
        "swarm show",
        "invite --json",
        "swarm leave digits --yes",
    )
    modules = loaded(*(f"{at} {line}" for line in words))
    assert "cryptography" in modules
    assert "torch" not in modules
    assert home.call("swarm", "list", "--json").json["swarms"] == []


def test_simulating_the_toy_does_not_load_torch() -> None:
    assert "torch" not in loaded("simulate toy --for 1s")


def test_swarm_list_does_not_load_aiohttp(home: Home) -> None:
    home.found(task="digits")
    assert "aiohttp" not in loaded(f"--home {home.home} swarm list")


def test_only_the_trainer_loads_torch_for_a_table_or_pictures(home: Home, tmp_path) -> None:
    table, pictures = write_table(tmp_path / "a.csv"), write_pictures(tmp_path / "pictures")
    create = f"--home {home.home} swarm create"
    modules = loaded(
        f"{create} --task table --data {table} --set target=churned",
        f"{create} --task pictures --data {pictures}",
    )
    assert not {"torch", "aiohttp"} & modules
    assert len(home.call("swarm", "list", "--json").json["swarms"]) == 2


def test_the_dashboard_opens_without_anything_heavy() -> None:
    assert not HEAVY & imported_by("p2ptrain.tui.app")


def test_advice_does_not_load_the_compiler(home: Home) -> None:
    modules = loaded(f"--home {home.home} advise fashion --step-time 1s")
    assert "p2ptrain.planning.cost_model" in modules
    assert "torch._dynamo" not in modules
