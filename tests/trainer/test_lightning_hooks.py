"""The swarm's validations of a Lightning module run its hooks, and leave it as it was."""

import pytest
import torch

from p2ptrain.attached.lightning_validation import Validation
from p2ptrain.trainer.libraries import require

pytestmark = pytest.mark.filterwarnings("ignore")


def test_hooks_surround_each_validation_and_leave_no_trace():
    lightning = require("lightning.pytorch")
    calls = []

    class Module(lightning.LightningModule):
        def on_validation_start(self):
            calls.append("start")

        def on_validation_epoch_start(self):
            self.outputs = []

        def on_validation_batch_start(self, batch, index):
            self.factor = 1 + index

        def validation_step(self, batch):
            self.outputs.append(batch)
            self.log("val_loss", batch * self.factor)

        def on_validation_epoch_end(self):
            calls.append((len(self.outputs), self.trainer.sanity_checking))
            self.best = 0.0
            self.history.clear()
            return self.trainer.callback_metrics["val_loss"]  # which only Lightning's own loop sets

        def on_validation_end(self):
            calls.append("end")

    module = Module()
    module.trainer = trainer = lightning.Trainer(logger=False, accelerator="cpu")
    trainer.strategy.connect(module)
    trainer._data_connector.attach_data(module)
    module.best, module.history = 5.0, [7]
    validation = Validation(trainer, module)
    for _ in range(2):
        with validation.running():
            assert [validation.loss(torch.tensor(3.0)) for _ in range(2)] == [3, 6]
    assert calls == ["start", (2, True), "end"] * 2
    assert (module.best, module.history, hasattr(module, "outputs")) == (5.0, [7], False)
    assert not trainer.sanity_checking
