"""The trainer's process for a member of an older swarm whose members all have the same files.

A newcomer must hold out what the others do. That takes the swarm's columns or tokeniser, which only a
trainer can ask its daemon for.
"""

import sys
from pathlib import Path

from p2ptrain.migrations import data
from p2ptrain.migrations.run import Run
from p2ptrain.trainer.process import worker
from p2ptrain.trainer.process.messages import Setup


def migrate(setup: Setup) -> None:
    places = map(Path, (setup.checkpoint_folder, setup.file_folder, setup.own_data))
    if (run := Run(setup.task, setup.task_config, *places)).is_due:
        data.migrate(run)


if __name__ == "__main__":
    sys.exit(worker.main(before_reading=migrate))
