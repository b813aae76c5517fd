"""Install lines for newcomers, and commands that change this copy without breaking it."""

import re
import shlex
import sys
import tomllib
from pathlib import Path

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import installation
from p2ptrain.system.installation import (
    Environment,
    environment,
    extras_for,
    find_source,
    install_command,
    install_note,
    public_url,
    shell_line,
)
from p2ptrain.trainer.file_tasks import with_traits
from p2ptrain.trainer.libraries import check_installed

ROOT = Path(__file__).parents[2]
SOURCE = "https://example.org/ana/p2ptrain"
GPU = {"torch": "2.13.0+cu126", "torchvision": "0.28.0+cu126", "matplotlib": "3.9"}


@pytest.mark.parametrize(
    ("task", "settings", "extras"),
    [
        ("text", {"model": "base", "lora": 2}, ("models",)),
        ("text", {"model": "", "data": "shared"}, ()),
        ("pictures", {"model": "timm/resnet18.a1_in1k"}, ("models",)),
        ("table", {}, ()),
        ("cifar10", {"model": "resnet20", "pretrained": True}, ()),
        ("cifar10", {"model": "vgg16"}, ("zoo",)),
        ("imagenet_synthetic", {}, ("zoo",)),
        ("imagenet_synthetic", {"model": "mlp"}, ()),
        ("mine:task", {"model": "vgg16"}, ()),
    ],
)
def test_a_swarm_asks_only_for_the_extras_that_it_needs(task, settings, extras):
    assert extras_for(with_traits(Manifest(name="x", task=task, task_config=settings))) == extras


def test_the_install_line_names_the_source_the_extras_and_the_back_end():
    words = shlex.split(install_command("windows", ["models"], SOURCE))
    assert words == [
        "uv",
        "tool",
        "install",
        "--python",
        "3.14",
        "--torch-backend",
        "auto",
        f"p2ptrain[gpu,models] @ git+{SOURCE}",
    ]
    assert install_command("linux") == install_command("windows")
    assert install_command("macos", ["models"]) == 'uv tool install --python 3.14 ".[models]"'
    assert (
        install_command("linux", source=SOURCE, as_library=True) == f'pip install "p2ptrain @ git+{SOURCE}"'
    )
    assert SOURCE in install_note(SOURCE, "Ana")
    assert "ask Ana" in install_note("", "Ana")


@pytest.mark.parametrize("tail", ['"; id', "$(id)", "`id`", "%PATH%", "!!", " --with x", "\n"])
def test_a_founders_text_never_reaches_the_shell(tail):
    assert install_command("macos", source=SOURCE + tail) == "uv tool install --python 3.14 ."


@pytest.mark.parametrize(
    ("remote", "public"),
    [
        ("https://ana:secret@example.org/ana/p2ptrain?token=secret#x", SOURCE),
        ("git@example.org:ana/p2ptrain.git", f"{SOURCE}.git"),
        ("ssh://git@example.org:2222/ana/p2ptrain/", SOURCE),
        ("https://example.org:8443/p", "https://example.org:8443/p"),
        *((local, "") for local in ("", "../p", "/srv/p.git", r"C:\src\p", "file://example.org/p")),
        *((f"git@{host}:p", "") for host in ("nas", "nas.local", "192.168.1.4")),
        ("https://example.org:port/p", ""),
    ],
)
def test_only_a_public_remote_is_passed_on_and_without_credentials(remote, public):
    assert public_url(remote) == public


def test_the_source_is_the_installers_record_or_the_remote_of_the_clone(tmp_path: Path):
    clone, worktree, libraries = tmp_path / "my clone", tmp_path / "worktree", tmp_path / "lib"
    linked = clone / ".git" / "worktrees" / "w"
    linked.mkdir(parents=True)
    record = {"url": clone.as_uri(), "dir_info": {}}
    assert find_source(record, libraries) == ""
    remotes = f'[remote "fork"]\n\turl = git@example.org:b/p\n[remote "origin"]\n\turl = {SOURCE}\n'
    (clone / ".git" / "config").write_text(remotes)
    assert find_source(record, libraries) == SOURCE
    worktree.mkdir()
    (worktree / "pyproject.toml").touch()
    (worktree / ".git").write_text(f"gitdir: {linked}\n")
    (linked / "commondir").write_text("../..\n")
    assert find_source({}, worktree) == SOURCE
    assert find_source({"url": SOURCE, "vcs_info": {"vcs": "git"}}, libraries) == SOURCE
    assert find_source({"url": f"{SOURCE}.whl", "archive_info": {}}, libraries) == ""


def test_a_uv_tool_keeps_its_extras_its_additions_and_its_torch(tmp_path: Path):
    for name, version in GPU.items():
        (info := tmp_path / f"{name}-{version}.dist-info").mkdir()
        (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    added = '{name="p2ptrain"}, {name="birds", specifier=">=2"}, {name="n", git="https://x.org/n?rev=v1"}'
    (tmp_path / "uv-receipt.toml").write_text(f"[tool]\nrequirements = [{added}]\n")
    found = environment(tmp_path, {"url": SOURCE, "vcs_info": {"vcs": "git"}}, tmp_path)
    kept = ["--torch-backend", "cu126", "--python", f"3.{sys.version_info.minor}"]
    kept += ["--with", "birds>=2", "--with", "n @ git+https://x.org/n@v1"]
    both = f"p2ptrain[models,report] @ git+{SOURCE}"
    assert found.add_extra("models") == ["uv", "tool", "install", *kept, both]
    assert found.update()[0][-9:] == [*kept, f"p2ptrain[report] @ git+{SOURCE}"]
    repair = " ".join(found.replace_torch("auto", "cu130"))
    assert all(part in repair for part in ("package torchvision", "backend auto", "birds", "[report]"))


@pytest.mark.parametrize("place", ["", "clone", f"git+{SOURCE}"])
@pytest.mark.parametrize(
    ("installer", "program"), [("uv tool", "uv"), ("uv pip", "uv"), ("pipx", "pipx"), ("pip", "python")]
)
def test_no_command_changes_the_installer_or_the_build_of_torch(installer, program, place):
    found = Environment(installer, "python", place=place, versions=GPU)
    for words in (found.add_extra("models"), *(found.update() if place else ())):
        assert words[0] == program
        assert "--force" not in words
        is_pinned = "torch==2.13.0+cu126" in words or words[:2] == ["uv", "tool"]
        assert "--no-deps" in words or (is_pinned and any(word.endswith("cu126") for word in words))
        assert not words[-1].startswith("p2ptrain") or " @ git+" in words[-1]
    plain = replace(found, versions={"torch": "2.13.0"}).add_extra("models")
    assert not any("torch" in word for word in plain)


def test_a_missing_library_names_the_whole_extra(monkeypatch):
    monkeypatch.setattr(installation, "environment", lambda: Environment("pipx", "python"))
    with pytest.raises(ConfigError) as raised:
        check_installed("no_such_library")
    assert all(word in raised.value.hint for word in ("pipx runpip", "transformers>=", "peft>=", "timm>="))
    assert "pytest" not in raised.value.hint


def test_windows_lines_suit_cmd_and_powershell(monkeypatch):
    with monkeypatch.context() as windows:
        windows.setattr(sys, "platform", "win32")
        line = shell_line([r"C:\A B\python.exe", "-m", "peft>=1", r"C:\p[models,zoo]"])
    assert line == r'C:\"A B\python.exe" -m "peft>=1" "C:\p[models,zoo]"'


@pytest.mark.parametrize("platform", ["linux", "win32"])
def test_no_words_make_an_empty_line(platform, monkeypatch):
    with monkeypatch.context() as system:
        system.setattr(sys, "platform", platform)
        line = shell_line([])
    assert line == ""


@pytest.mark.parametrize("installer", ["pip", "pipx", "uv pip"])
def test_on_windows_hints_keep_torch_at_tritons_version(installer, monkeypatch):
    without = Environment(installer, "python", versions={"torch": "2.16.0+cu130"})
    paired = replace(without, versions={"torch": "2.14.1", "triton_windows": "3.8.0"})
    with monkeypatch.context() as system:
        system.setattr(sys, "platform", "win32")
        commands = without.add_extra("gpu"), paired.replace_torch("cu130", "cu130")
        system.setattr(sys, "platform", "linux")
        on_linux = without.add_extra("gpu")
    for words in commands:
        assert [word for word in words if word.startswith("torch=")] == ["torch==2.14.*"]
        assert any(word.endswith("cu130") for word in words)
    assert "triton-windows" not in str(on_linux)


def test_a_server_knows_its_repository_and_stays_small_in_an_update(tmp_path: Path):
    for name in (".git", "server"):
        (tmp_path / name).mkdir()
    (tmp_path / ".git" / "config").write_text(f'[remote "origin"]\n\turl = {SOURCE}\n')
    cloned = {"url": (tmp_path / "server").as_uri(), "dir_info": {}}
    assert find_source(cloned, tmp_path / "lib") == SOURCE
    assert environment(tmp_path, cloned, tmp_path).update()[-1][-1] == str(tmp_path / "server")
    remote = {"url": SOURCE, "vcs_info": {"vcs": "git"}, "subdirectory": "server"}
    assert environment(tmp_path, remote, tmp_path).update()[-1][-1].endswith("#subdirectory=server")


def project(folder):
    return tomllib.loads((ROOT / folder / "pyproject.toml").read_text("utf-8"))["project"]


def test_the_server_needs_some_of_the_same_libraries_and_no_torch():
    whole, server = project("."), project("server")
    assert set(server["dependencies"]) < set(whole["dependencies"])
    assert server["requires-python"] == whole["requires-python"]
    assert [any(one.startswith("torch") for one in each["dependencies"]) for each in (whole, server)] == [
        True,
        False,
    ]


def test_every_line_for_uv_names_the_projects_python():
    python = (ROOT / ".python-version").read_text().strip()
    pages = "\n".join(page.read_text("utf-8") for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")))
    lines = [*re.findall(r"uv tool install [^`\n]*", pages), *map(install_command, installation.SYSTEMS)]
    assert [line for line in lines if f"--python {python} " not in line] == []
    assert install_command("windows") in pages


@pytest.mark.parametrize("installer", ["uv tool", "uv pip", "pipx", "pip"])
def test_an_update_upgrades_the_installed_libraries_but_not_torch(tmp_path: Path, installer):
    needs = "pillow>=1", "torch>=2", "absent", "timm; extra == 'models'", "pytest; extra == 'test'"
    for name in ("p2ptrain", "pillow", "torch", "timm", "pytest"):
        (info := tmp_path / f"{name}-1.dist-info").mkdir()
        lines = [f"Name: {name}", "Version: 1", *(f"Requires-Dist: {one}" for one in needs)]
        (info / "METADATA").write_text("\n".join(lines))
    found = replace(environment(tmp_path, {}, tmp_path), installer=installer, place="clone")
    words = " ".join(found.update()[-1])
    wanted = (
        "--upgrade-package=pillow --upgrade-package=timm" if "uv" in installer else "--upgrade pillow timm"
    )
    assert (wanted in words, "torch" in words, "absent" in words, "=pytest" in words) == (True, *[False] * 3)
