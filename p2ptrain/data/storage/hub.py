"""Lists and reads data sets on the Hugging Face hub. Does not import torch.

Requests never carry the user's token, as every member must be able to fetch the same.

The hub's limits are described at https://huggingface.co/docs/hub/rate-limits.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import parse_qs, quote, unquote

import msgspec

from p2ptrain.data.storage.index import BRANCH, REPOSITORY, HubFile, HubRange, HubSet
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.system import hub_client, proxies
from p2ptrain.trainer.data.folders import HUB_PREFIX

SHORT_NAMES = {
    "tinystories": f"{HUB_PREFIX}roneneldan/TinyStories/data",  # CDLA-Sharing-1.0
    "fineweb-edu": f"{HUB_PREFIX}HuggingFaceFW/fineweb-edu/sample/100BT",  # ODC-By-1.0
    "smoltalk": f"{HUB_PREFIX}HuggingFaceTB/smol-smoltalk/data",  # Apache-2.0
}

PARQUET_BRANCH, PARQUET_REVISION = "~parquet", "refs/convert/parquet"
"""Stands for the branch on which the hub keeps a Parquet copy of most data sets."""

TIMEOUT_S: Seconds = 10.0
RATE_LIMIT_S: Seconds = 300.0
"""The hub counts requests in windows of this length."""

FILES_MAX = 100_000
"""The most that the hub recommends for one repository."""

_ADDRESS = re.compile(
    rf"{HUB_PREFIX}({REPOSITORY})(?:@(refs/\w+/\w+|[^/@#]+))?(?:/(.*)|#([^/]+(?:/[^/]+)?))?", re.I
)
"""The groups are the repository, the revision, and a path or else `SUBSET/SPLIT`."""

_WEB_PAGE = re.compile(
    rf"(?:https?://)?(?:huggingface\.co|hf\.co)/datasets/({REPOSITORY})"
    r"(?:/(?:tree|blob|resolve)/(refs/\w+/\w+|[^/?#]+)(/[^?#]*)?|/viewer(?:/([^/?#]+(?:/[^/?#]+)?))?/?|/)?"
    r"(?:\?([^#]*))?(?:#.*)?",
    re.I,
)
_FILTER = re.compile(r"q|f\[.*|sql")
"""The parameters by which a page shows only some rows."""

_gone: dict[tuple[str, str], str] = {}
"""The branch that has stood in for a repository's commit."""


class HubError(ConfigError):
    """The hub did not deliver. `wait_s` is how long it asks to be left alone, if it said so."""

    wait_s: Seconds = 0.0


class PassingError(HubError):
    """The hub or the connection has a fault, so the same request may work later."""


class MissingError(HubError):
    """A revision is gone, or lacks the file."""


class ChangedError(MissingError):
    """It has another file of that name."""


class Listing(NamedTuple):
    """A data set's files at one commit."""

    hub: HubSet
    licence: str


def address_of(text: str) -> str:
    """Return the `hf://` address that a user means, or "" if the text is a path.

    Raises:
        ConfigError: the text is an address, but not of a data set on the hub, or a part cannot be obeyed.
    """
    if os.path.exists(text):
        return ""
    text = text.strip().strip("\"'“”")
    if page := _WEB_PAGE.fullmatch(text):
        revision = "" if page[2] in (None, "main") else f"@{page[2]}"
        if any(map(_FILTER.fullmatch, parse_qs(page[5] or ""))):
            raise ConfigError(
                f"{clean(text, 200)} searches or filters the data set, which p2ptrain cannot do",
                "leave out the part from `?` on to train on all rows, or download those that you want",
            )
        inner = (
            f"#{quote(unquote(page[4]))}"
            if page[4] not in (None, "default", "default/train")
            else unquote(page[3] or "")
        )
        text = f"{HUB_PREFIX}{page[1]}{revision}{inner}"
    text = SHORT_NAMES.get(text.lower(), text).rstrip("/")
    if _ADDRESS.fullmatch(text):
        return HUB_PREFIX + text[len(HUB_PREFIX) :]
    if re.match(r"[a-z][a-z0-9+]+://|hf:", text, re.I):
        raise ConfigError(
            f"{clean(text, 200)} is not a data set on the Hugging Face hub",
            f"write {HUB_PREFIX}OWNER/NAME, or download the files and give their path",
        )
    return ""


def at_revision(address: str, pinned: HubSet) -> str:
    """Return an address with the commit to which it was pinned."""
    inner = f"#{address.partition('#')[2]}" if subset_of(address) else f"/{path_of(address)}"
    return f"{HUB_PREFIX}{pinned.repository}@{pinned.revision}{inner}".rstrip("/")


def subset_of(address: str) -> str:
    """Return the setting `subset` that an address stands for, if it is that of a subset's page."""
    found = _ADDRESS.fullmatch(address)
    return unquote(found[4] or "").replace("/", ":") if found else ""


def path_of(address: str) -> str:
    found = _ADDRESS.fullmatch(address)
    return found[3] or "" if found else ""


def list_files(address: str) -> Listing:
    """Pin an address to a commit, and list the files under it by path. Raises HubError."""
    found = _ADDRESS.fullmatch(address)
    if found is None:
        raise HubError(f"{clean(address, 200)} is not a data set's address", f"write {HUB_PREFIX}OWNER/NAME")
    repository = found[1]
    revision = unquote(found[2] or "main")
    path = found[3] or ""
    revision = PARQUET_REVISION if revision == PARQUET_BRANCH else revision
    files = list[HubFile]()
    with _explained(repository):
        api = hub_client.api(is_typed=False)
        info = api.dataset_info(repository, revision=revision, timeout=TIMEOUT_S)
        if info.gated:
            raise _gated(repository)
        is_file = any(one.rfilename == path for one in info.siblings or ())
        folder = path.rpartition("/")[0] if is_file else path
        entries: Any = api.list_repo_tree(
            info.id, folder or None, recursive=not is_file, revision=info.sha, repo_type="dataset"
        )
        for entry in entries:
            if hasattr(entry, "blob_id") and (entry.path == path or not is_file):
                files.append(
                    HubFile(entry.path, entry.size, entry.lfs.sha256 if entry.lfs else entry.blob_id)
                )
            if len(files) > FILES_MAX:
                raise HubError(f"{repository} has over {FILES_MAX:,} files", "add a folder to its address")
        branch = revision if re.fullmatch(BRANCH, revision) else "main"
        pinned = HubSet(
            info.id, info.sha or "", tuple(sorted(files, key=lambda one: one.path)), branch=branch
        )
        licences = [tag.removeprefix("license:") for tag in info.tags or () if tag.startswith("license:")]
        return Listing(
            msgspec.convert(msgspec.to_builtins(pinned), HubSet),
            clean(", ".join(licences), 60) or "not stated",
        )


def read_range(hub: HubSet, part: HubRange) -> bytes:
    """Download a range, if the hub still has the file with the pinned hash. Raises HubError.

    A commit goes when its history is squashed. An address with a commit does not tell its branch.
    """
    commit = hub.repository, hub.revision
    errors = []
    for revision in dict.fromkeys((_gone.get(commit, hub.revision), hub.branch, "main", PARQUET_REVISION)):
        try:
            content = _read_range(hub, revision, part)
        except MissingError as error:
            if isinstance(error, ChangedError) and revision == hub.revision:
                raise
            errors.append(error)
        else:
            if revision != hub.revision:
                _gone[commit] = revision
            return content
    path = clean(hub.files[part.file].path, 200)
    raise next(
        (one for one in errors if isinstance(one, ChangedError)),
        HubError(f"{hub.repository} no longer has {path}"),
    )


def _read_range(hub: HubSet, revision: str, part: HubRange) -> bytes:
    file = hub.files[part.file]
    content = bytearray()
    wanted = part.stop - part.start
    asked = {"Range": f"bytes={part.start}-{part.stop - 1}", "Accept-Encoding": "identity"}
    place = hub.repository, revision, file.path
    with (
        _explained(hub.repository),
        hub_client.data_response(*place, headers=asked, timeout=TIMEOUT_S) as response,
    ):
        if response.status_code == HTTPStatus.RANGE_NOT_SATISFIABLE:
            raise changed(hub, file)
        hub_client.raise_for_status(response)
        # Some mirrors state the hash only when they are asked for it.
        if _stated_hash(response) != file.etag and hub_client.data_hash(*place) != file.etag:
            raise changed(hub, file)
        sent = response.headers.get("Content-Range", f"bytes 0-{file.size_bytes - 1}/{file.size_bytes}")
        if sent != f"bytes {part.start}-{part.stop - 1}/{file.size_bytes}":
            raise HubError(f"the hub did not send the requested part of {clean(file.path, 200)}")
        for piece in response.iter_bytes():
            content += piece
            if len(content) > wanted:
                break
    if len(content) < wanted:
        raise PassingError("a download from the Hugging Face hub broke off", proxies.hint())
    if len(content) > wanted:
        raise changed(hub, file)
    return bytes(content)


def _stated_hash(response: Any) -> str:
    """The hub states a file's hash as it redirects. The store that then sends the bytes has its own tags."""
    steps = (*response.history, response)
    tags = [one.headers.get(name) for name in ("X-Linked-ETag", "ETag") for one in steps]
    return str(next(filter(None, tags), "")).removeprefix("W/").strip('"')


def changed(hub: HubSet, file: HubFile) -> HubError:
    """Return the error for a file that differs from the pinned one."""
    return ChangedError(
        f"{clean(file.path, 200)} in {hub.repository} has changed on the hub, so it is not used"
    )


def _gated(repository: str) -> HubError:
    return HubError(
        f"the data set {repository} is gated, so other members could not fetch it",
        "choose an open one; or, if its terms allow sharing, download it and use `--data PATH --share-data`",
    )


@contextmanager
def _explained(repository: str) -> Iterator[None]:
    """Turn whatever huggingface_hub and its HTTP client raise into a HubError that names the cause."""
    if name := hub_client.offline_by():
        raise HubError(f"the hub is not used, because {name} is set", f"unset {name}")
    errors = hub_client.errors()
    try:
        yield
    except HubError:
        raise
    except errors.GatedRepoError:
        raise _gated(repository) from None
    except errors.RepositoryNotFoundError:
        raise HubError(f"the hub has no public data set {repository}", "check its name") from None
    except errors.RevisionNotFoundError:
        raise MissingError(f"{repository} does not have this revision", "check the part after `@`") from None
    except errors.EntryNotFoundError:
        raise MissingError(
            f"{repository} has no such file or folder", "check the path after its name"
        ) from None
    except errors.HfHubHTTPError as error:
        raise _refusal(error.response.status_code, error.response.headers.get("RateLimit", "")) from None
    except Exception as error:  # the HTTP client differs between versions, and so do its errors
        is_misconfigured = isinstance(error, ValueError | ImportError)
        raise (HubError if is_misconfigured else PassingError)(
            f"the Hugging Face hub cannot be reached ({type(error).__name__})", proxies.hint()
        ) from error


def _refusal(status: int, rate_limit: str) -> HubError:
    if status != 429:
        kind = PassingError if status >= 500 or status == 408 else MissingError if status == 404 else HubError
        return kind(f"the Hugging Face hub replied with HTTP {status}", "try again later")
    error = HubError("the Hugging Face hub limits requests from this address", "try again in five minutes")
    reset = re.search(r"\bt=([0-9]{1,6})", rate_limit)
    error.wait_s = min(int(reset[1]) + 1.0, RATE_LIMIT_S) if reset else RATE_LIMIT_S / 5
    return error
