"""A run of an earlier release, as `migrations/data.py` finds it."""

from pathlib import Path

from p2ptrain.migrations.run import Run
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders


def older_run(tmp_path, module, source, **settings):
    """Return a run that has trained, and has no ledger. The founder's own reading leaves none either."""
    swarm = tmp_path / "swarm"
    swarm_files.use(swarm / "files")
    folders.set_user_data(str(source))
    before = {"reader": settings.get("reader", 1)} if module.task.name == "text" else {}
    settings = module.task.completed(settings | before)
    for file in (swarm / "files").glob("*splits-*"):
        file.unlink()
    (swarm / "checkpoint").mkdir()
    (swarm / "checkpoint" / "checkpoint.safetensors").touch()
    return Run(module.task.name, settings, swarm / "checkpoint", swarm / "files", Path(source))
