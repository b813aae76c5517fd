"""Uploads an export to the Hugging Face hub."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from p2ptrain.data.storage.index import REPOSITORY
from p2ptrain.operations.frontend import status_line_hidden
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import clean
from p2ptrain.system import hub_client

LOG_IN = "log in with `hf auth login` or HF_TOKEN, with a token that may write there"


def check_can_push(repository: str) -> None:
    """Raise ConfigError before the model is built."""
    if not re.fullmatch(REPOSITORY, repository):
        raise ConfigError(f"`{clean(repository)}` is no repository", "write `--push OWNER/NAME`")
    if not hub_client.is_logged_in():
        raise ConfigError("you are not logged in to Hugging Face", LOG_IN)


def push(
    files: list[Path],
    repository: str,
    is_outdated: Callable[[str], object],
    *,
    is_public: bool,
    is_secret: bool,
) -> str:
    """Upload these files in one commit, which deletes outdated ones. Return the model's address.

    A model that `is_secret` goes into a public repository only if that was asked for.
    """
    names = {one.name for one in files}
    with _explained(repository, files[0].parent), status_line_hidden():  # the library draws its own bars
        api = hub_client.api(is_typed=True)
        address = api.create_repo(repository, private=not is_public, exist_ok=True)
        if is_secret and not (is_public or api.model_info(repository).private):
            raise ConfigError(
                f"{repository} is public, and this model has read private files",
                f"name a private or a new repository, or add --public; the export is in {files[0].parent}",
            )
        old = [one for one in api.list_repo_files(repository) if one not in names and is_outdated(one)]
        hub_client.commit(repository, files, old, "Export from p2ptrain")
    return clean(str(address), 300)


@contextmanager
def _explained(repository: str, folder: Path) -> Iterator[None]:
    try:
        yield
    except P2PTrainError:
        raise
    except Exception as error:  # huggingface_hub lets its HTTP client's errors through
        status = getattr(getattr(error, "response", None), "status_code", 0)
        why = clean(str(getattr(error, "server_message", "") or error), 300)
        hint = LOG_IN if status in (401, 403, 404) else "try again later"
        raise P2PTrainError(
            f"the upload to {repository} failed: {why}", f"{hint}; the export is in {folder}"
        ) from error
