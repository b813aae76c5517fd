"""Says what leaves this computer: in short before anything first does, and in full on request."""

import textwrap
from collections.abc import Sequence
from pathlib import Path

from p2ptrain.display import brevity
from p2ptrain.home import consent
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.migrations.state import openings
from p2ptrain.operations.privacy import disclosure
from p2ptrain.operations.privacy.disclosure import Disclosure
from p2ptrain.operations.swarms.summaries import what_a_summary_reveals
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.file_tasks import about

Rows = list[tuple[str, str]]

WIDTH = 100
LABEL_CHARS = 15
VALUE_CHARS_MAX = 1000

SHORT_CHARS = 2400
"""The short screen shows all names that leave if they fit into this, which is about 30 lines."""

SHORT_LINES = 5
SHORT_WORDS = 8
SHORT_COLUMNS = 20

PIPELINE = "The others in your pipeline get each one's label and activations."

BRIEF_NAMES = 3


def is_alone(folder: SwarmFolder) -> bool:
    """Return whether nobody else is in a swarm, and its founder has not yet let anybody come."""
    return not (consent.is_given(folder) or folder.has_others())


def is_due(folder: SwarmFolder) -> bool:
    """Return whether the user must see the screen before others may come."""
    return not consent.is_given(folder) and consent.is_private(folder) and folder.manifest().reads_files


def short(manifest: Manifest, path: str, files: Path, *, is_founder: bool) -> list[str]:
    """Return the screen for a swarm that reads the user's data at `path`. `files` are the swarm's."""
    rows: Rows = []
    try:
        if manifest.needs_files:
            found = disclosure.of(manifest, path, files, is_founder=is_founder)
            if brevity.is_on():
                return _in_brief(found, manifest, is_founder=is_founder)
            rows = _rows(found, manifest, is_founder=is_founder, is_short=True)
    except P2PTrainError as error:
        rows = [("not known", f"what is taken from them: {error.message}")]
    last = ("more", "`p2ptrain privacy` shows all of it, and how to keep more at home")
    return ["what leaves this computer:", *_wrapped([*_general(manifest, path), *rows, last])]


def _in_brief(found: Disclosure, manifest: Manifest, *, is_founder: bool) -> list[str]:
    """Name each kind of thing that leaves, with a few of them."""
    rows = [
        (
            "your files",
            f"stay here, but all members keep the model. {about(manifest.task).learnt}",
        )
    ]
    if manifest.strategy == "pipeline":
        rows.append(("examples", PIPELINE))
    if manifest.summaries:
        keep = "With a server, they keep" if manifest.summaries is Summaries.SPARE else "They keep"
        rows.append(("", f"{keep} a summary too, which {about(manifest.task).summary_hint}."))
    names = [*found.classes, *(one for values in found.categories.values() for one in values)]
    if is_founder and found.words:
        rows.append(("words", f"the tokeniser has {_listed(found.words, BRIEF_NAMES - 1)}"))
    if is_founder and names:
        rows.append(("names", f"they get your classes and categories: {_listed(names, BRIEF_NAMES)}"))
    if is_founder and found.numbers:
        rows.append(("numbers", "they get each column's name, centre and spread"))
    if is_founder and manifest.task_config.get("model") and not manifest.task_config.get("revision"):
        rows.append(("base model", f"they get {manifest.task_config['model']}, with its weights"))
    if manifest.task == "text" and not found.replaced:
        rows.append(("replaced", "nothing: not even e-mail addresses, phone or account numbers and keys"))
    return [f"  {label:<12} {text}".replace("\0", " ") for label, text in rows]


def full(folder: SwarmFolder, found: Disclosure) -> list[str]:
    manifest = folder.manifest()
    own = folder.own_data()
    is_founder = folder.root() is not None
    rows = [("audience", _audience(folder)), *_general(manifest, own.path)]
    if is_founder and own.typed:
        rows.append(("settings", ", ".join(own.typed)))
    rows += _rows(found, manifest, is_founder=is_founder, is_short=False)
    if manifest.task == "text" and manifest.has_own_data:
        rows.append(("to hide more", '`p2ptrain config set privacy.words "NAME, STREET"`, and restart.'))
        rows.append(("", "What the model and the tokeniser have learnt stays. A new swarm is free of it."))
    elif is_founder and (advice := about(manifest.task).to_hide_more):
        rows.append(("to hide more", advice))
    return [f"what leaves this computer in `{folder.title}`:", *_wrapped(rows)]


def _audience(folder: SwarmFolder) -> str:
    if openings(folder.swarm_state()):
        return "anyone, since the swarm is or was public"
    return "nobody yet" if is_alone(folder) else "the members and servers of this swarm, and later ones"


def _general(manifest: Manifest, path: str) -> Rows:
    if not manifest.needs_files:
        return [("the model", "It has read private files in an earlier stage, and can recite them.")]
    learnt = about(manifest.task).learnt
    rows = [
        ("your files", f"stay here: {path}"),
        ("the model", f"goes to every member and server, and cannot be recalled. {learnt}"),
    ]
    if manifest.strategy == "pipeline":
        rows.append(("examples", PIPELINE))
    return rows


def _rows(found: Disclosure, manifest: Manifest, *, is_founder: bool, is_short: bool) -> Rows:
    """Only a founder's names leave as they stand. A member's files are read by the swarm's."""
    lists = [found.classes, *found.categories.values(), list(found.numbers)]
    shown = _fitting(lists) if is_short else max(map(len, lists))
    columns = list(found.categories.items())
    hidden = columns[SHORT_COLUMNS:] if is_short else []
    whose = "" if is_founder else "the swarm's: "
    rows = [("classes", whose + _listed(found.classes, shown))] if found.classes else []
    for at, (name, values) in enumerate(columns[: len(columns) - len(hidden)]):
        rows.append(("" if at else "categories", f"{name}: {_listed(values, shown)}"))
    if hidden:
        rows.append(("", f"and those of {len(hidden):,} more columns"))
    rows += _number_rows(found, shown, is_founder=is_founder, is_short=is_short)
    if not is_founder and "swarm add" in about(manifest.task).offers:
        rows.append(("stays here", "any further class, category or column, unless you use `swarm add`"))
    if is_founder and manifest.task_config.get("model") and not manifest.task_config.get("revision"):
        rows.append(("base model", f"{manifest.task_config['model']}, with its weights"))
    if is_founder or not is_short:  # `join` has said it among the swarm's terms
        sentences = what_a_summary_reveals(manifest)
        rows += [("" if at else "summary", one) for at, one in enumerate(sentences)]
    if found.words:
        words = _listed(found.words, SHORT_WORDS if is_short else len(found.words))
        rows.append(("tokeniser", f"has these words of your text: {words}"))
    if manifest.task == "text":
        rows += _text_rows(found, manifest, is_short=is_short)
    return rows


def _number_rows(found: Disclosure, shown: int, *, is_founder: bool, is_short: bool) -> Rows:
    if not found.numbers:
        return []
    names = _listed(list(found.numbers), shown)
    if not is_founder:
        return [("columns read", names)]
    if is_short:
        return [("numbers", f"the centre and the spread of {names}")]
    scales = [(name, *scale) for name, scale in found.numbers.items() if scale]
    lines = [f"{name}: a centre of {mean:.6g} and a spread of {std:.6g}" for name, mean, std in scales]
    return [("" if at else "numbers", one) for at, one in enumerate(lines)]


def _text_rows(found: Disclosure, manifest: Manifest, *, is_short: bool) -> Rows:
    why = "`privacy.replace` is off"
    why = why if manifest.has_own_data else "all members have the same files"
    rows = [("replaced", found.replaced or f"nothing, as {why}")]
    for at, (count, line) in enumerate(found.repeated[: SHORT_LINES if is_short else None]):
        rows.append(("" if at else "most repeated", f"{count:,} times: {line}"))
    return rows


def _fitting(lists: Sequence[Sequence[str]]) -> int:
    """Return how many names of each list fit on the short screen."""
    shown = max(map(len, lists))
    while shown > 3 and sum(len(name) + 2 for one in lists for name in one[:shown]) > SHORT_CHARS:
        shown = shown * 3 // 4
    return shown


def _listed(names: Sequence[str], shown: int) -> str:
    """A name's own spaces do not break a line, so that it can be searched for."""
    more = f" and {len(names) - shown:,} more" if len(names) > shown else ""
    return ", ".join(clean(one, VALUE_CHARS_MAX).replace(" ", "\0") for one in names[:shown]) + more


def _wrapped(rows: Rows) -> list[str]:
    lines = []
    for label, text in rows:
        safe = "\0".join(clean(one, len(one)) for one in text.split("\0"))
        wrapper = textwrap.TextWrapper(WIDTH, break_long_words=False, break_on_hyphens=False)
        wrapper.initial_indent = f"  {label:<{LABEL_CHARS}}"
        wrapper.subsequent_indent = " " * len(wrapper.initial_indent)
        lines += wrapper.wrap(safe)
    return [one.replace("\0", " ") for one in lines]
