"""Exports a table's model with a `predict.py` and a copy of the reading code, to run without p2ptrain."""

import re
from importlib.resources import files
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile

from torch import nn

from p2ptrain.tasks.table.config import Config, schema_of
from p2ptrain.trainer import export_files

PACKAGE = "p2ptrain_reader"
NEEDS = "torch safetensors numpy pyarrow msgspec chardet python-calamine"

MODULES = (
    "display/brevity",
    "protocol/errors",
    "protocol/limits",
    "protocol/types",
    "trainer/activity",
    "data/table_schema",
    *(f"data/sources/{name}" for name in ("reading_report", "cells", "encoding", "packed", "rows")),
    *(
        f"tasks/table/{name}"
        for name in ("reading", "scaling", "columns", "inputs", "network", "predictions")
    ),
)
"""These import nothing else of p2ptrain."""

PREDICT = f'''"""Prints a prediction for each row: python predict.py TABLE

It needs: pip install {NEEDS}
"""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE / "reader.zip"))

from {PACKAGE}.protocol.errors import ConfigError
from {PACKAGE}.tasks.table.predictions import predict_with_export


def predict(table):
    """Predict a file or a DataFrame. pandas keeps all cells only with `dtype=str, keep_default_na=False`."""
    return predict_with_export(HERE, table)


if __name__ == "__main__":
    try:
        print(*predict(sys.argv[1]) if len(sys.argv) == 2 else sys.exit(__doc__), sep="\\n")
    except (ConfigError, OSError) as error:
        sys.exit(str(error))
'''


def write(folder: Path) -> None:
    (folder / "predict.py").write_text(PREDICT, encoding="utf-8")
    with ZipFile(folder / "reader.zip", "w", ZIP_DEFLATED) as archive:
        for package in sorted({parent for one in MODULES for parent in Path(one).parents}):
            archive.writestr(Path(PACKAGE, package, "__init__.py").as_posix(), "")
        for module in MODULES:
            source = files("p2ptrain").joinpath(f"{module}.py").read_text("utf-8")
            archive.writestr(f"{PACKAGE}/{module}.py", re.sub(r"from p2ptrain\b", f"from {PACKAGE}", source))


def export(net: nn.Module, cfg: Config, form: str, folder: Path) -> str:
    export_files.check_form(form)
    export_files.write_weights(net.state_dict(), folder)
    export_files.write_json(schema_of(cfg), folder / "columns.json")
    export_files.write_json((cfg.dialect, cfg.spelling), folder / "reader.json")
    write(folder)
    return "`python predict.py TABLE` predicts each row; `columns.json` describes the encoding."
