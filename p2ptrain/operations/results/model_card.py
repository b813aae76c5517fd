"""The README.md of an exported model, with the metadata that the hub reads."""

import json
import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from p2ptrain import __version__
from p2ptrain.control.api import Account, Overview
from p2ptrain.display import overview
from p2ptrain.display.formatting import human_seconds, number, percent
from p2ptrain.display.progress import TEXT_TASKS
from p2ptrain.display.scores import own_metrics
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.operations.outputs.likeness import CARD_MARK, ORIGIN_LINE
from p2ptrain.operations.results.credit import read_credit
from p2ptrain.operations.results.overview import read_overview
from p2ptrain.operations.results.visiting import is_visitor
from p2ptrain.planning.overview import hub_sources, overview_of
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.scorecard import LEARNT
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import clean
from p2ptrain.trainer import file_tasks
from p2ptrain.trainer.data.folders import HUB_PREFIX

if TYPE_CHECKING:
    from p2ptrain.trainer.evaluation import Evaluation

CONTRIBUTORS_MAX = 200

LOADING = {
    "transformers": "transformers.AutoModelForCausalLM.from_pretrained(folder)  # see config.json",
    "peft": "peft.PeftModel.from_pretrained(base_model, folder)",
    "timm": 'timm.create_model(f"local-dir:{folder}", checkpoint_path=f"{folder}/model.safetensors")',
    "state_dict": 'safetensors.torch.load_file(f"{folder}/model.safetensors")',
    "gguf": "ollama create my-model -f Modelfile && ollama run my-model",
    "gguf-adapter": "llama-cli -m model.gguf --lora adapter.gguf",
}
LIBRARIES = {"state_dict": "pytorch", "gguf-adapter": "gguf"}

HUB_LICENCES = re.compile(
    r"apache-2\.0|mit|bsd-[23]-clause|cc0-1\.0|cc-by(-nc)?(-sa|-nd)?-4\.0|[al]?gpl-3\.0|gpl-2\.0|mpl-2\.0"
    r"|unlicense|openrail|odc-by|gemma|llama(2|3|3\.[123])"
)
"""The hub refuses a card with a licence that it does not know, so any other is `other`."""


@dataclass(frozen=True)
class Card:
    """The facts of a model card.

    `contributors` has the name and the training time of each member that takes credit.

    `history` has further facts: which weights these are, and the data of earlier stages.
    `licence_file` is the name of the base model's licence, if the export has it.
    `origin` tells this swarm's exports from those of another with the same name.
    `is_swarms_result` says that the swarm's score was measured on these weights. Otherwise it is left out.
    """

    manifest: Manifest
    profile: Profile
    contributors: list[tuple[str, float]]
    measured: Evaluation | None
    history: dict[str, str] = field(default_factory=dict)
    licence_file: str = ""
    view: Overview | None = None
    origin: str = ""
    is_swarms_result: bool = False

    @classmethod
    def of(
        cls, home: Home, folder: SwarmFolder, measured: Evaluation | None, licence: str, about: str
    ) -> Card:
        credit = read_credit(home, folder)
        own, everyone = credit.own, credit.table
        rows = {row.id: row for row in everyone.rows if row.total.training_s or row.total.in_model}
        if is_visitor(folder):  # nobody has timed a founder that trained alone
            rows = rows or {row.id: row for row in everyone.rows if row.total.examples}
        elif own.row:
            rows = {own.row.id: own.row} | rows
        ranked = sorted(rows.values(), key=lambda row: row.total.merit, reverse=True)
        state = folder.swarm_state()
        public = state.profile or Profile()
        profile = Profile(about or state.description, licence or public.licence)
        contributors = [(row.name, float(row.total.training_s)) for row in ranked]
        return cls(folder.manifest(), profile, contributors, measured, view=read_overview(home, folder))

    def text(self, form: str, parameters: int, step: int, note: str) -> str:
        facts = self._facts() | {"trained parameters": f"{parameters:,}", "steps trained here": f"{step:,}"}
        names = [
            f"- {_literal(name)}" + (f": {human_seconds(seconds)} of training" if seconds else "")
            for name, seconds in self.contributors[:CONTRIBUTORS_MAX]
        ]
        names += [f"- and {more:,} more"] if (more := len(self.contributors) - len(names)) else []
        parts = [
            "\n".join(
                [
                    "---",
                    *(f"{key}: {json.dumps(one)}" for key, one in self._metadata(form).items() if one),
                    "---",
                ]
            ),
            f"# {_literal(self.manifest.name)}",
            self.profile.about and _literal(self.profile.about),
            f"{CARD_MARK} {__version__}.",
            "\n".join(f"- {name}: {_literal(value)}" for name, value in facts.items() if value),
            f"```{'sh' if form.startswith('gguf') else 'python'}\n{LOADING[form]}\n```",
            note,
            "\n".join(["## Contributors\n", *names]) if names else "",
            self.origin and ORIGIN_LINE.format(self.origin),
        ]
        return "\n\n".join(filter(None, parts)) + "\n"

    def _metadata(self, form: str) -> dict[str, Any]:
        settings = self.manifest.task_config if self.manifest.reads_files else {}
        licence = str(self.profile.licence or settings.get("licence", "")).lower().replace("not stated", "")
        licence = "-".join(licence.split())
        is_other = licence and not HUB_LICENCES.fullmatch(licence)
        is_the_bases = self.profile.licence in ("", settings.get("licence"))
        source = str(settings.get("source", "")).removeprefix(HUB_PREFIX).partition("@")[0]
        return {
            "library_name": LIBRARIES.get(form, form),
            "tags": ["p2ptrain"],
            "pipeline_tag": file_tasks.about(self.manifest.task).hub_pipeline,
            "license": "other" if is_other else licence,
            "license_name": is_other and licence != "other" and re.sub("[^a-z0-9.-]+", "-", licence),
            "license_link": is_other and is_the_bases and (self.licence_file or settings.get("licence_link")),
            "base_model": settings.get("revision") and str(settings.get("model")),
            "datasets": [source] if source else hub_sources(self.manifest),
        }

    def _facts(self) -> dict[str, object]:
        from p2ptrain.data.loaders.catalogue import licence_of

        manifest, settings, measured = self.manifest, self.manifest.task_config, self.measured
        view = self.view or overview_of(manifest, Account(), None)
        facts: dict[str, object] = {
            "trains": view.subject,
            "task": manifest.task,
            "model": settings.get("about"),
        }
        strategy = "combined adapters" if manifest.summaries is Summaries.COMBINED else manifest.strategy
        facts |= {"strategy": strategy, "licence": self.profile.licence or "not stated"}
        if manifest.reads_files and settings.get("model"):
            facts["base model"] = f"{settings['model']} {settings.get('revision', '')}".strip()
            facts["licence of the base model"] = settings.get("licence")
            facts["its terms"] = self.licence_file or settings.get("licence_link")
        facts["data"] = settings.get("source") or settings.get("sources") or view.data
        facts["licence of the data"] = settings.get("data_licence") or licence_of(manifest.task)
        facts["the swarm"] = overview.state(view)
        facts["the swarm's score"] = self.is_swarms_result and overview.score(view)
        caveats = overview.caveats(view, measured.caveats if measured else ())
        if measured is not None:
            is_learnt = any(one.startswith(LEARNT) for one in measured.caveats)
            data, examples = ("trained chats", "examples") if is_learnt else ("test data", "test examples")
            facts[f"loss on this member's {data}"] = f"{number(measured.loss)} ± {measured.error:.2g}"
            facts[examples] = f"{measured.examples:,}"
            facts["bits per byte"] = measured.bits_per_byte and f"{measured.bits_per_byte:.3f}"
            facts["answers right word for word"] = measured.answers is not None and percent(
                measured.answers, 0
            )
            name = "token accuracy" if manifest.task in TEXT_TASKS else "accuracy"
            facts[name] = None if measured.accuracy is None else percent(measured.accuracy)
            facts["the task's own metrics"] = own_metrics(measured.metrics)
        for at, caveat in enumerate(caveats, 1):
            facts[f"caveat {at}" if caveats[1:] else "caveat"] = caveat
        return facts | self.history


def _literal(value: object) -> str:
    """Quote text that others control, so that Markdown shows it literally."""
    return f"`{clean(str(value), 600).replace('`', '') or ' '}`"
