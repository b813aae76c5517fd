"""Tells tasks where to look for data."""

import os
from contextlib import suppress

from p2ptrain.home.home import Home
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.data import folders, mix


def search_in(home: Home, folder: str | None) -> None:
    """Make tasks look for data in `folder`, then in P2PTRAIN_DATA, then in the configured folders."""
    from p2ptrain.data.storage.hub import address_of
    from p2ptrain.home.config import load_config
    from p2ptrain.operations.data.sample_text import resolved

    folder = resolved(folder)
    if folder and mix.is_mix(folder):
        return folders.set_user_data(folder)
    if folder and (address := address_of(folder)):
        return folders.set_user_data(address)
    if folder is not None and not folders.parse_path(folder).exists():
        raise ConfigError(f"there is no folder {folder}", "check the path given to --data")
    configured = ""
    with suppress(ConfigError):  # these commands work even with a broken config file
        configured = load_config(home.config).training.data
    present = (str(path) for path in folders.split(configured) if path.exists())
    folders.set_user_data(folder or "")
    folders.use(folder or "", os.environ.get(folders.VARIABLE, ""), *present)
