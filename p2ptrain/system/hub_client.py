"""The only way to the Hugging Face hub. Does not import torch.

Invariants:

- No request carries telemetry. transformers names torch's version and its session even with telemetry off, so
  it never gets to ask the hub itself; see `model_in_cache`.
- The user's token goes only with a name that `is_typed` by this user. With any other, a founder could tie a
  member's account to a run, or name that member's private files and have them passed on.
- No request for files or facts waits for ever.
"""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2ptrain.system import proxies

if TYPE_CHECKING:
    from huggingface_hub import HfApi

OFFLINE_VARIABLES = ("P2PTRAIN_OFFLINE", "HF_HUB_OFFLINE")

_BESIDE_WEIGHTS = ("*.json", "*.txt", "*.model", "*.tiktoken", "*.jinja")
_WEIGHTS = (("model*.safetensors", "adapter_model.safetensors"), ("pytorch_model*.bin", "adapter_model.bin"))
"""In the order in which transformers prefers them."""


def end_telemetry() -> None:
    """This holds for every library in this process and its children, also one that is imported already."""
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
    if constants := sys.modules.get("huggingface_hub.constants"):
        vars(constants)["HF_HUB_DISABLE_TELEMETRY"] = True


def offline_by() -> str:
    """Return the variable by which the user has ruled out the hub, or ""."""
    is_off = ("", "0", "false", "no", "off")
    return next((one for one in OFFLINE_VARIABLES if os.environ.get(one, "").lower() not in is_off), "")


def api(*, is_typed: bool) -> HfApi:
    """Return the library's client. It lets its HTTP client's errors through, whatever they are."""
    end_telemetry()
    proxies.prepare()
    from huggingface_hub import HfApi, get_session

    if not offline_by() and _limit_wait not in (hooks := get_session().event_hooks["request"]):
        hooks.append(_limit_wait)
    return HfApi(token=None if is_typed else False)


def _limit_wait(request: Any) -> None:
    """The library gives its listings no timeout. An upload may rightly take long."""
    from huggingface_hub.constants import HF_HUB_DOWNLOAD_TIMEOUT

    if request.method in ("GET", "HEAD"):
        given = request.extensions["timeout"]
        request.extensions["timeout"] = {name: one or HF_HUB_DOWNLOAD_TIMEOUT for name, one in given.items()}


def errors() -> Any:
    """Return the module with the library's errors."""
    from huggingface_hub import errors

    return errors


def explain(error: BaseException, repository: str) -> tuple[str, str]:
    """Return the cause of a failed request for a model, and what to do."""
    causes = [error]
    while (cause := causes[-1].__cause__) is not None and cause not in causes:
        causes.append(cause)
    kinds, log_in = {type(one).__name__ for one in causes}, "log in with `hf auth login` or HF_TOKEN"
    status = max(getattr(getattr(one, "response", None), "status_code", 0) for one in causes)
    if "GatedRepoError" in kinds:
        return "it is gated", f"accept its licence at https://huggingface.co/{repository}, and {log_in}"
    if "HFValidationError" in kinds:
        return "it is neither a folder nor a repository", "check its name"
    if "RevisionNotFoundError" in kinds:
        return "it has no such revision", "check `revision`"
    if status == 429 or status >= 500:
        return (
            f"the hub {'limits requests' if status == 429 else 'has a fault'} (HTTP {status})",
            "try again later",
        )
    if status:
        return f"it is missing, or you have no access (HTTP {status})", f"check its name, or {log_in}"
    if getattr(error, "errno", None):
        return str(error), "check the free space and the permissions of HF_HOME"
    return f"the hub cannot be reached ({type(causes[-1]).__name__})", proxies.hint()


# -- data sets -----------------------------------------------------------------------------------------


def data_response(repository: str, revision: str, path: str, **how: Any) -> AbstractContextManager[Any]:
    """Begin to download a file of a public data set. `how` has the `headers` and the `timeout`."""
    client = api(is_typed=False)
    from huggingface_hub import get_session, hf_hub_url
    from huggingface_hub.utils import build_hf_headers  # type: ignore[attr-defined]

    url = hf_hub_url(repository, path, repo_type="dataset", revision=revision)
    how["headers"] = build_hf_headers(token=client.token) | how["headers"]
    return get_session().stream("GET", url, **how)


def data_hash(repository: str, revision: str, path: str) -> str:
    """Ask for the hash of such a file."""
    client = api(is_typed=False)
    from huggingface_hub import hf_hub_url

    url = hf_hub_url(repository, path, repo_type="dataset", revision=revision)
    return client.get_hf_file_metadata(url=url).etag or ""


def raise_for_status(response: Any) -> None:
    from huggingface_hub.utils import hf_raise_for_status  # type: ignore[attr-defined]

    hf_raise_for_status(response)


# -- models --------------------------------------------------------------------------------------------


def cache_folder() -> Path:
    from huggingface_hub.constants import HF_HUB_CACHE

    return Path(HF_HUB_CACHE)


def snapshot(repository: str, revision: str, patterns: list[str], *, is_typed: bool) -> Path:
    """Download those of a model's top files that match, and return their folder in the cache."""
    return Path(
        api(is_typed=is_typed).snapshot_download(
            repository,
            revision=revision or None,
            allow_patterns=patterns,
            ignore_patterns="*/*",
            local_files_only=bool(offline_by()),
        )
    )


def size_of(repository: str, revision: str, name: str, *, is_typed: bool) -> int:
    """Return the bytes of a model's file, or 0 if the hub does not tell."""
    if offline_by():
        return 0
    client = api(is_typed=is_typed)
    from huggingface_hub import hf_hub_url

    return client.get_hf_file_metadata(url=hf_hub_url(repository, name, revision=revision)).size or 0


def model_file(repository: str, revision: str, name: str, bytes_max: int, *, is_typed: bool) -> Path | None:
    """Return a model's file from the cache or the hub; None if it is too large to download."""
    client = api(is_typed=is_typed)
    from huggingface_hub import try_to_load_from_cache

    if isinstance(cached := try_to_load_from_cache(repository, name, revision=revision), str):
        return Path(cached)
    if size_of(repository, revision, name, is_typed=is_typed) > bytes_max:
        return None
    return Path(
        client.hf_hub_download(repository, name, revision=revision, local_files_only=bool(offline_by()))
    )


def is_open_to_all(repository: str) -> bool:
    """Return whether a model can be downloaded without an account."""
    try:
        facts = api(is_typed=False).model_info(repository)
    except errors().RepositoryNotFoundError:  # as the hub also calls a private one
        return False
    return not (facts.gated or facts.private)


@contextmanager
def model_in_cache(name: str, revision: str = "") -> Iterator[None]:
    """Fetch a model that the user has typed, and keep transformers offline while it loads that.

    Its `local_files_only` does not cover all its requests. `name` may be a folder. A failure counts only if
    the cache will not do either.

    Raises:
        OSError: the model is unavailable.
    """
    from huggingface_hub import constants

    why, was_offline = "", constants.HF_HUB_OFFLINE
    try:
        adapter = _whole(name, revision, is_typed=True) / "adapter_config.json"
        if adapter.exists():  # whoever made it has chosen its base
            _whole(name := json.loads(adapter.read_bytes())["base_model_name_or_path"], "", is_typed=False)
    except Exception as error:  # noqa: BLE001 - see `api`
        why = "; ".join(explain(error, name))
    constants.HF_HUB_OFFLINE = True
    try:
        yield
    except (OSError, ValueError) as error:
        if why:
            raise OSError(why) from error
        raise
    finally:
        constants.HF_HUB_OFFLINE = was_offline


def _whole(name: str, revision: str, *, is_typed: bool) -> Path:
    if os.path.isdir(name):
        return Path(name)
    for weights in _WEIGHTS:
        folder = snapshot(name, revision, [*_BESIDE_WEIGHTS, *weights], is_typed=is_typed)
        if any(any(folder.glob(one)) for one in weights):
            break
    return folder


# -- uploads -------------------------------------------------------------------------------------------


def is_logged_in() -> bool:
    end_telemetry()  # the library may renew the token
    from huggingface_hub import get_token

    return bool(get_token())


def commit(repository: str, added: list[Path], deleted: list[str], message: str) -> None:
    """Change the files of a repository that the user has typed, all at once."""
    client = api(is_typed=True)
    from huggingface_hub import CommitOperationAdd, CommitOperationDelete

    changes: list[Any] = [*(CommitOperationAdd(one.name, one) for one in added)]
    client.create_commit(repository, [*changes, *map(CommitOperationDelete, deleted)], commit_message=message)
