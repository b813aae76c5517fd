"""The account of a swarm's run on disk. It outlasts stages, and members refill a lost one."""

import logging
from contextlib import suppress

import msgspec

from p2ptrain.control.api import Account
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.system import durable

logger = logging.getLogger(__name__)

FILE = "account.json"


def read(folder: SwarmFolder) -> Account:
    file = folder.path / FILE
    try:
        return durable.read(file, Account) or Account()
    except OSError as error:
        logger.warning("%s cannot be read, and will be fetched from members: %s", file, error)
        return Account()


def store(folder: SwarmFolder, account: Account) -> None:
    with suppress(OSError):  # the resource policy reports a full disk
        durable.write(folder.path / FILE, msgspec.json.encode(account))
