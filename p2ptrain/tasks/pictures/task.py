"""Your own images, one folder per class: a small model from scratch, or a pretrained timm model."""

from p2ptrain.tasks.pictures.answering import gallery, predict, sample
from p2ptrain.tasks.pictures.classes import compare
from p2ptrain.tasks.pictures.commands import PictureCommands
from p2ptrain.tasks.pictures.config import Config
from p2ptrain.tasks.pictures.examples import data
from p2ptrain.tasks.pictures.export import export
from p2ptrain.tasks.pictures.inputs import prepare
from p2ptrain.tasks.pictures.inspecting import inspect
from p2ptrain.tasks.pictures.model import head, model
from p2ptrain.trainer import losses
from p2ptrain.trainer.task import Task

task = Task(
    "pictures",
    version="1",
    model=model,
    data=data,
    loss=losses.classification,
    config=Config,
    sample=sample,
    gallery=gallery,
    prepare=prepare,
    validation=lambda cfg: data(cfg, "validation"),
    inspect=inspect,
    compare=compare,
    export=export,
    predict=predict,
    head=head,
    commands=PictureCommands(),
)
