"""Gives commands the swarm's overview: the daemon's, or what it has last stored."""

from p2ptrain.control.overview import Overview
from p2ptrain.control.run import Account
from p2ptrain.home import account
from p2ptrain.home.home import Home
from p2ptrain.home.result import outcome_of
from p2ptrain.home.stages import PastStage
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.results.credit import read_credit
from p2ptrain.planning.overview import overview_of


def read_overview(home: Home, folder: SwarmFolder) -> Overview:
    if isinstance(folder, PastStage):
        return overview_of(folder.manifest(), Account(), None)
    if (status := daemon_status(home, folder)) and status.overview:
        return status.overview
    return overview_of(folder.manifest(), account.read(folder), outcome_of(folder))


def count_trainers(home: Home, folder: SwarmFolder) -> int:
    """Count the computers that have trained. Servers and those who only fetch the model are members too."""
    status = daemon_status(home, folder)
    members = (status.account if status and status.account else account.read(folder)).members
    trained = {one.peer for one in members if one.samples}
    trained |= {row.peer for row in read_credit(home, folder).table.rows if row.total.examples}
    ended = outcome_of(folder)
    return max(1, len(trained), ended.learnt_from if ended else 0)
