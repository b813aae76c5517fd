"""Reads what members have contributed."""

from contextlib import suppress

from msgspec.structs import replace

from p2ptrain.control.api import Credit
from p2ptrain.home.config import load_config
from p2ptrain.home.credit_files import CreditFiles
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.membership.credit.collector import CreditCollector
from p2ptrain.membership.credit.records import BOOTSTRAP_BYTES_MAX, CreditStore
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.operations.home import connect, daemon_status, node_identity
from p2ptrain.protocol.errors import ControlError


def credit_files(folder: SwarmFolder) -> CreditFiles:
    return CreditFiles(folder, folder.identity(), warn)


def read_credit(home: Home, folder: SwarmFolder) -> Credit:
    """Ask the daemon for the newest credit, or read what it has last saved."""
    if daemon_status(home, folder) is not None:
        with suppress(ControlError), waiting("asking the swarm for its credit"):
            return connect(home).credit()
    files, unix_s = credit_files(folder), wall_clock().timestamp()
    tokens, work = read_manifest(folder.record().manifest).example_tokens, files.model_work()
    store = CreditStore(BOOTSTRAP_BYTES_MAX, saved=files.records(), example_tokens=tokens)
    collector = CreditCollector(files.book(), store, None, lambda: unix_s)
    collector.name, collector.enabled = node_identity(home)[0], load_config(home.config).credit
    collector.record()
    own, table = collector.view(0.0), store.table(unix_s, folder.revoked().__contains__)
    own = replace(own, row=own.row and work.row_with(own.row, tokens))
    return Credit(own, work.shown_in(table, tokens), not folder.has_others())
