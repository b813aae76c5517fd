"""Commands that install p2ptrain for a newcomer, and that extend, repair or update this copy.

No command fetches p2ptrain by its name alone: the name on PyPI does not belong to this project. This module
imports neither torch nor the rest of the package, so that every layer that does I/O can use it.
"""

import ipaddress
import json
import re
import shlex
import sys
import tomllib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import urlsplit

from msgspec import Struct

if TYPE_CHECKING:
    from p2ptrain.protocol.manifest import Manifest

NAME = "p2ptrain"
PACKAGE = Path(__file__).parents[1]
SYSTEMS = {"linux": "Linux", "windows": "Windows", "macos": "macOS"}

EXTRAS = {
    "eval": "lm_eval",
    "gpu": "triton_windows",
    "lightning": "lightning",
    "models": "transformers",
    "report": "matplotlib",
    "zoo": "pytorchcv",
}
"""Each extra for users, and a library that shows that it is installed."""

ZOO_MODELS = ("inceptionv4", "mobilenetv3", "resnet152", "resnet50", "vgg16", "vgg19")
ZOO_TASKS = (
    "cifar10",
    "cifar100",
    "digits",
    "fashion",
    "imagenet_synthetic",
    "mnist",
    "textures",
    "tiny_imagenet",
)
"""The built-in models that need the extra `zoo`, and the tasks that offer them."""

TORCH_INDEX = "https://download.pytorch.org/whl/"

_PYTHON = "3.14"
"""As in `.python-version`. Left to itself, uv may take one for which Triton has no wheel on Windows."""

_SERVER = "server"
"""The folder of the repository from which a server is installed."""

_BACKEND = re.compile(r"cpu|xpu|cu\d+|rocm[\d.]+")
_REPOSITORY = re.compile(r"https://[a-z0-9][a-z0-9.-]*(:\d+)?(/[\w.~-]+)+", re.ASCII | re.IGNORECASE)
"""Such a URL means the same between double quotes in bash, zsh, cmd and PowerShell."""

_LOCAL_DOMAINS = (".local", ".localhost", ".localdomain", ".lan", ".home", ".home.arpa", ".internal")

Installer = Literal["uv tool", "pipx", "uv pip", "pip"]


# -- for a newcomer ----------------------------------------------------------------------------------


def extras_for(manifest: Manifest) -> tuple[str, ...]:
    """Return the extras without which nobody can train in this swarm."""
    model = manifest.task_config.get("model", "resnet50" if manifest.task == "imagenet_synthetic" else "")
    if manifest.traits.has_base:
        return ("models",)
    return ("zoo",) if manifest.task in ZOO_TASKS and model in ZOO_MODELS else ()


def install_command(
    system: str, extras: Sequence[str] = (), source: str = "", *, as_library: bool = False
) -> str:
    """Return the command that installs p2ptrain on one of `SYSTEMS`. Show `install_note` with it.

    Args:
        system: macOS has one build of torch; elsewhere uv chooses by the graphics driver.
        extras: see `extras_for`.
        source: the URL of a repository. Without a plain HTTPS one, the command runs in a clone.
        as_library: install beside a training script, which must import p2ptrain and has its own torch.
    """
    if system != "macos" and not as_library:  # it adds nothing on Linux, so one command serves both
        extras = [*extras, "gpu"]
    what = _requirement(f"git+{source}" if _REPOSITORY.fullmatch(source) else ".", extras)
    backend = "" if system == "macos" else " --torch-backend auto"
    tool = "pip install" if as_library else f"uv tool install --python {_PYTHON}{backend}"
    return f"{tool} ." if what == "." else f'{tool} "{what}"'


def install_note(source: str = "", ask: str = "the swarm's founder", *, as_library: bool = False) -> str:
    """Say where p2ptrain comes from, or whom to `ask` if there is no `source`."""
    tool = "in the training script's environment" if as_library else "with uv (https://docs.astral.sh/uv)"
    if _REPOSITORY.fullmatch(source):
        where = f"from {source} (this needs Git)."
    elif source:
        where = f"in a clone of {source} (its folder)."
    else:
        where = f"in a copy of its repository. It is not on PyPI: ask {ask} where to get it."
    others = " For a GTX 10xx or older GPU, write cu126 in place of auto; for AMD on Linux, rocm7.2."
    return f"Install p2ptrain {tool}, {where}{'' if as_library else others}"


def _requirement(place: str, extras: Iterable[str]) -> str:
    """Name p2ptrain with extras, from a folder or a `git+` URL."""
    named = f"[{','.join(wanted)}]" if (wanted := sorted(set(extras))) else ""
    return f"{NAME}{named} @ {place}" if place.startswith("git+") else f"{place}{named}"


# -- where this copy came from -----------------------------------------------------------------------


def origin() -> dict[str, Any]:
    """Return the installer's record of where p2ptrain came from (PEP 610), or an empty dict."""
    try:
        return dict(json.loads(metadata.distribution(NAME).read_text("direct_url.json") or "{}"))
    except metadata.PackageNotFoundError, TypeError, ValueError:
        return {}


def folder_of(record: dict[str, Any]) -> Path | None:
    """Return the folder that an `origin` names, if it names one."""
    from urllib.request import url2pathname  # slow to import, and most commands never need it

    return Path(url2pathname(urlsplit(str(record.get("url", ""))).path)) if "dir_info" in record else None


@cache
def source_url() -> str:
    """Return the public repository that this copy came from, or nothing if that is unknown or local."""
    return find_source(origin(), PACKAGE.parent)


def find_source(record: dict[str, Any], root: Path) -> str:
    """Return the URL of the source, given an `origin` and the folder that holds the package."""
    if record.get("vcs_info", {}).get("vcs") == "git":
        return public_url(str(record.get("url", "")))
    clone = root if (root / "pyproject.toml").exists() else folder_of(record)
    return public_url(_remote_of(_top_of(clone))) if clone else ""


def _top_of(folder: Path) -> Path:
    """Return the top of the repository, given that or the server's folder in it."""
    is_inner = folder.name == _SERVER and not (folder / NAME).is_dir()
    return folder.parent if is_inner else folder


def public_url(remote: str) -> str:
    """Turn a Git remote into an HTTPS URL without credentials; empty unless newcomers could reach it."""
    if "://" not in remote:
        remote = re.sub(r"^([^/:]+):/?", r"ssh://\1/", remote)  # as in git@example.org:owner/name
    try:
        parts = urlsplit(remote.removeprefix("git+"))
        host, port = parts.hostname or "", parts.port if parts.scheme == "https" else None
    except ValueError:
        return ""
    is_public = "." in host and not host.endswith(_LOCAL_DOMAINS)
    with suppress(ValueError):
        is_public = ipaddress.ip_address(host).is_global
    url = f"https://{host}{f':{port}' if port else ''}{parts.path.rstrip('/')}"
    is_remote = parts.scheme in ("https", "http", "ssh", "git")
    return url if is_remote and is_public and _REPOSITORY.fullmatch(url) else ""


def _remote_of(clone: Path) -> str:
    """Return the URL of `origin`, or of the first remote. A daemon asks too, so Git is not started."""
    git = clone / ".git"
    try:
        if git.is_file():  # a worktree or a submodule
            git = clone / git.read_text(encoding="utf-8").removeprefix("gitdir:").strip()
        if (common := git / "commondir").exists():
            git /= common.read_text(encoding="utf-8").strip()
        config = (git / "config").read_text(encoding="utf-8")
    except OSError, ValueError:
        return ""
    remotes = dict(re.findall(r'^\[remote "(.+)"\][^\[]*?^\s*url\s*=\s*(\S+)', config, re.MULTILINE))
    return str(remotes.get("origin") or next(iter(remotes.values()), ""))


# -- for this copy -----------------------------------------------------------------------------------


class Environment(Struct, frozen=True):
    """A Python environment that holds p2ptrain.

    name: its folder, which is what pipx calls it.
    place: the folder or `git+` URL that p2ptrain came from; empty if that is unknown or gone.
    versions: the installed torch, torchvision and libraries of `EXTRAS`.
    options: what `uv tool install` must be told again, since it removes whatever it is not told.
    libraries: those that an update upgrades.
    """

    installer: Installer
    python: str
    name: str = NAME
    place: str = ""
    versions: dict[str, str] = {}
    options: tuple[str, ...] = ()
    libraries: tuple[str, ...] = ()

    @property
    def extras(self) -> list[str]:
        return [extra for extra, library in EXTRAS.items() if library in self.versions]

    @property
    def _repository(self) -> str:
        """The `place` without the server's folder."""
        if self.place.startswith("git+"):
            return self.place.partition("#")[0]
        return self.place and str(_top_of(Path(self.place)))

    @property
    def backend(self) -> str:
        """The build of torch, such as `cu126`; empty for the one from PyPI."""
        build = self.versions.get("torch", "").partition("+")[2]
        return build if _BACKEND.fullmatch(build) else ""

    @property
    def pip(self) -> list[str]:
        """The start of a command that adds packages and removes none."""
        if self.installer == "pipx":
            return ["pipx", "runpip", self.name, "install"]
        if self.installer == "pip":
            return [self.python, "-m", "pip", "install"]
        return ["uv", "pip", "install", "--python", self.python]

    def add_extra(self, extra: str) -> list[str]:
        """Return the command that adds an extra, and keeps torch and everything else."""
        if self.installer == "uv tool" and self.place:
            return self._uv_tool(self.backend, extras=[extra])
        if extra != "gpu":
            return [*self.pip, *self._keep_torch(), *_libraries_of(extra)]
        if sys.platform == "win32":  # Triton decides the version of torch
            return [*self.pip, *self._keep_build(), *_libraries_of(extra)]
        return [*self.pip, *self._keep_torch(), "torch"]  # here Triton is among torch's own requirements

    def update(self) -> list[list[str]]:
        """Return the commands that install p2ptrain again from `place`, and upgrade its libraries.

        Torch stays unless p2ptrain needs a newer one, since that may not support this GPU or its driver.
        """
        upgrades = [f"--upgrade-package={one}" for one in self.libraries]
        if self.installer == "uv tool":
            *start, what = self._uv_tool(self.backend, NAME)
            return [[*start, *upgrades, what]]
        what = _requirement(self.place, self.extras)
        if self.installer == "uv pip":
            return [[*self.pip, "--reinstall-package", NAME, *upgrades, *self._keep_torch(), what]]
        is_git = self.place.startswith("git+")
        # pip takes a new commit with the same version number for installed already.
        forced = [[*self.pip, "--force-reinstall", "--no-deps", self.place]] if is_git else []
        upgraded = ["--upgrade", *self.libraries] if self.libraries else []
        return [*forced, [*self.pip, *upgraded, *self._keep_torch(), what]]

    def replace_torch(self, backend: str, index: str) -> list[str]:
        """Return the command that installs another torch: `backend` for uv, which has `auto`, or `index`."""
        names = ["torch", *(["torchvision"] if "torchvision" in self.versions else [])]  # built as a pair
        if self.installer == "uv tool" and self.place:
            return self._uv_tool(backend, *names)
        paired = _libraries_of("gpu") if "gpu" in self.extras else []
        wanted = [next((one for one in paired if one.startswith(f"{name}==")), name) for name in names]
        if self.installer in ("pip", "pipx"):
            where = ["--index-url", TORCH_INDEX + index] if index else []
            return [*self.pip, "--force-reinstall", *where, *wanted]
        return [*self.pip, *_uv_options(backend, names), *wanted]

    def _uv_tool(self, backend: str, *again: str, extras: Sequence[str] = ()) -> list[str]:
        what = _requirement(self.place, [*self.extras, *extras])
        return ["uv", "tool", "install", *_uv_options(backend, again), *self.options, what]

    def _keep_torch(self) -> list[str]:
        """Pin a GPU build. Otherwise a newer torchvision brings PyPI's torch, on Windows one for CPUs."""
        version = self.versions.get("torch", "")
        pin = [f"torch=={version}"] if "+" in version and self.backend != "cpu" else []
        return [*self._keep_build(), *pin]

    def _keep_build(self) -> list[str]:
        """Return the options that find torch where the installed build came from."""
        if self.installer in ("uv tool", "uv pip"):
            return _uv_options(self.backend, ())
        return ["--extra-index-url", TORCH_INDEX + self.backend] if self.backend else []


def installer_of(prefix: Path) -> Installer:
    """Return what made an environment. uv and pipx leave their marks."""
    if (prefix / "uv-receipt.toml").exists():
        return "uv tool"
    if (prefix / "pipx_metadata.json").exists():
        return "pipx"
    with suppress(OSError, ValueError):
        if re.search(r"^uv *=", (prefix / "pyvenv.cfg").read_text(encoding="utf-8"), re.MULTILINE):
            return "uv pip"
    return "pip"


def environment(
    prefix: Path | None = None, record: dict[str, Any] | None = None, libraries: Path | None = None
) -> Environment:
    """Inspect an environment, by default this one, given p2ptrain's `origin` and its site-packages."""
    prefix, record = prefix or Path(sys.prefix), origin() if record is None else record
    folder, vcs = folder_of(record), record.get("vcs_info", {})
    place = str(folder) if folder and folder.is_dir() else ""
    if vcs.get("vcs") == "git":
        revision = vcs.get("requested_revision")
        place = f"git+{record.get('url', '')}{f'@{revision}' if revision else ''}"
        if subdirectory := record.get("subdirectory"):
            place += f"#subdirectory={subdirectory}"
    path = [str(libraries)] if libraries else sys.path
    versions = {
        name: found.version
        for name in ("torch", "torchvision", *EXTRAS.values())
        if (found := next(iter(metadata.distributions(name=name, path=path)), None))
    }
    editable = ["--editable"] if record.get("dir_info", {}).get("editable") else []
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    options = ("--python", python, *_added_with(prefix), *editable)
    return Environment(
        installer_of(prefix), sys.executable, prefix.name, place, versions, options, _libraries_in(path)
    )


def extra_hint(extra: str) -> str:
    """Say how to add an extra to this copy."""
    return f"add the extra `{extra}`: {shell_line(environment().add_extra(extra))}"


def shell_line(words: Sequence[str]) -> str:
    """Quote a command for this system: for bash and zsh, or for both cmd and PowerShell."""
    if sys.platform != "win32":
        return shlex.join(words)
    line = " ".join(word if re.fullmatch(r"[\w:/\\.=+-]+", word) else f'"{word}"' for word in words)
    # PowerShell takes a line that starts with a quote for a string, and cmd does not know its `&`.
    return re.sub(r'^"(\w:\\|\\\\)', r'\1"', line)


def _uv_options(backend: str, again: Iterable[str]) -> list[str]:
    """Name the back end each time: uv does not remember it for a tool."""
    reinstall = [word for name in again for word in ("--reinstall-package", name)]
    return [*reinstall, *(["--torch-backend", backend] if backend else [])]


def _libraries_of(extra: str) -> list[str]:
    """Return an extra's requirements. Naming them needs no copy of the source, which may be gone."""
    found = []
    with suppress(metadata.PackageNotFoundError):
        marked = (one.partition(";") for one in metadata.requires(NAME) or ())
        found = [what.strip() for what, _, marker in marked if re.search(f"extra *== *.{extra}.$", marker)]
    return found or [EXTRAS[extra]]


def _libraries_in(path: list[str]) -> tuple[str, ...]:
    """Return the installed libraries that p2ptrain names for users, but none that is built for one torch."""
    found = []
    own = next(iter(metadata.distributions(name=NAME, path=path)), None)
    for requirement in (own.requires if own else None) or ():
        name = re.split(r"[^\w.-]", requirement)[0]
        extra = re.search(r"extra *== *.([\w-]+)", requirement)
        is_wanted = (not extra or extra[1] in EXTRAS) and not name.startswith(("torch", "triton", NAME))
        if is_wanted and any(metadata.distributions(name=name, path=path)):
            found.append(name)
    return tuple(dict.fromkeys(found))


def _added_with(prefix: Path) -> list[str]:
    """Return the `--with` options of a uv tool, such as a package with the user's own task."""
    try:
        listed = tomllib.loads((prefix / "uv-receipt.toml").read_text(encoding="utf-8"))["tool"]
    except OSError, ValueError, KeyError:
        return []
    words = []
    for one in listed.get("requirements", ()):
        if not isinstance(one, dict) or one.get("name") in (NAME, "torch", "torchvision"):
            continue
        extras = f"[{','.join(one['extras'])}]" if one.get("extras") else ""
        if folder := one.get("editable") or one.get("directory") or one.get("path"):
            words += ["--with-editable" if "editable" in one else "--with", f"{folder}{extras}"]
            continue
        # The receipt writes a revision as a query.
        git = "git" in one and "git+" + re.sub(r"\?(rev|tag|branch)=", "@", one["git"])
        url = git or one.get("url")
        words += ["--with", f"{one['name']}{extras}{f' @ {url}' if url else one.get('specifier', '')}"]
    return words
