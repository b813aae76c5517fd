"""Exports a picture model with its classes and the format of its pictures."""

from pathlib import Path
from typing import Any

import msgspec

from p2ptrain.tasks.pictures.config import Config, preprocessing_of
from p2ptrain.tasks.pictures.pretrained import arguments_of
from p2ptrain.trainer import export_files


def export(net: Any, cfg: Config, form: str, folder: Path) -> str:
    export_files.check_form(form, *(["timm"] if cfg.model else []))
    export_files.write_weights(net.state_dict(), folder, edition=cfg.edition)
    schema, shape = preprocessing_of(cfg.schema), [3, cfg.size, cfg.size]
    image_format = msgspec.to_builtins(schema) | {"input_size": shape}
    if not cfg.model:
        export_files.write_json(image_format | {"label_names": cfg.names}, folder / "config.json")
        return f"`config.json` lists the classes and the image format. The model:\n\n```\n{net}\n```"
    net.pretrained_cfg |= image_format | {"test_input_size": shape, "test_crop_pct": schema.crop_pct}
    export_files.write_timm_config(net, folder, cfg.names, arguments_of(cfg))
    return "`label_names` in `config.json` lists the classes."
