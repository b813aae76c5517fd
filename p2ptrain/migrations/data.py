"""Keeps what an older swarm has made of the user's files: their encodings, and which examples are held out.

It runs before the files are first read. The swarm's file `migrated` is written last. The steps
are imported only when they are needed, since they import torch.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2ptrain.migrations import earlier_files
from p2ptrain.migrations.earlier_files import Stamp
from p2ptrain.migrations.run import DONE, Run, may_need_migration
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import durable
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders


def migrate(run: Run, changed: Stamp | None = None) -> bool:
    """Return whether it is known what was trained on. Raises OSError or P2PTrainError.

    Args:
        run: one that `is_due`.
        changed: the files' stamp, if they differ from it and the run `lacks_ledger`.
    """
    durable.make_folder(run.files)
    if not (run.files / DONE).exists():
        from p2ptrain.migrations import encodings

        encodings.keep(run)
    earlier = earlier_files.find(changed) if changed else None
    is_known = changed is None or earlier is not None
    with swarm_files.using(run.files):
        if earlier is not None:
            with earlier_files.put_together(earlier, run.source, run.files.parent) as source:
                _keep_splits(run._replace(source=source), reads=True)
        else:
            if not is_known:
                durable.mark(run.files / swarm_files.UNKNOWN_LEDGER)
            _keep_splits(run, reads=False)
    durable.mark(run.files / DONE)
    return is_known


@contextmanager
def migrated_for_a_while(manifest: Manifest, path: str) -> Iterator[None]:
    """Let files be compared with an older swarm's before it is joined."""
    if not (path and may_need_migration(manifest)):
        yield
        return
    with TemporaryDirectory(prefix="p2ptrain-") as place:
        run = Run(
            manifest.task, manifest.task_config, Path(place, "checkpoint"), Path(place, "files"), Path(path)
        )
        with suppress(OSError, P2PTrainError):  # the comparison says what is wrong
            migrate(run)
        with swarm_files.using(run.files):
            yield


def _keep_splits(run: Run, *, reads: bool) -> None:
    """With `reads`, today's reader also enters the files, as they will not be there later."""
    is_divided = run.has_trained or run.has_same_data
    if not (reads or (is_divided and (run.task == "text" or run.reader == 1))):
        return
    from p2ptrain.migrations import first_splits
    from p2ptrain.trainer.task import find

    task = find(run.task)
    cfg = task.configure(run.settings)
    with folders.using_user_data(str(run.source)):
        if run.task == "text":
            from p2ptrain.migrations import text

            text.enter(run, cfg)
        elif run.reader == 1 and run.task == "table":
            first_splits.enter_table(cfg, first_splits.ledger_of(run, "rows"))
        elif run.reader == 1:
            first_splits.enter_pictures(cfg, first_splits.ledger_of(run, "pictures"))
        if reads:
            task.data(cfg, "validation")
