"""Turns what a node knows into HTML and JSON. The template escapes all text."""

import base64
import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import cache
from importlib.resources import files

import jinja2
import msgspec
from markupsafe import Markup, escape
from msgspec import Struct

from p2ptrain.control.api import Account, Overview, Progress
from p2ptrain.control.run import RunPoint
from p2ptrain.daemon.page.link import LinkFacts
from p2ptrain.daemon.page.server import WebResource
from p2ptrain.daemon.page.showcase import AgreedProgress
from p2ptrain.display import curve_svg, formatting, invites, overview, progress, svg
from p2ptrain.display.formatting import rounded
from p2ptrain.display.milestones import sentence_of
from p2ptrain.membership.credit.table import CreditTable
from p2ptrain.protocol.types import clean
from p2ptrain.strategies.diloco.state.catalogue import Catalogue
from p2ptrain.system import installation
from p2ptrain.trainer.process.messages import IMAGE_SIDE_MAX

SCRIPTS = ("page.js", "invite.js", "lean-qr.js")

JPEG_START, JPEG_PREAMBLE, JPEG_FRAME = b"\xff\xd8", (b"\xff\xe0", b"\xff\xdb"), b"\xff\xc0"
"""The markers SOI, APP0 and DQT, and SOF0, whose segment holds the height and width."""

LIVE_SECTIONS = (
    "intro",
    "link",
    "goal",
    "terms",
    "score",
    "result",
    "sample",
    "progress",
    "members",
    "join",
    "model",
)
"""The template's blocks that the stream keeps up to date."""

ROLLBACKS_SHOWN = 5

PULSE_S = 30
"""One event changes this often, so that a browser can tell a quiet swarm from a lost connection."""


class PageRollback(Struct, frozen=True):
    """A rollback on the page. `lost` is in tokens for a language model, and otherwise in examples."""

    time: int
    lost: int
    is_ordered: bool


class LostWork(Struct, frozen=True):
    """What has been in the model and is no longer, in the unit of `PageRollback`.

    rollbacks: the latest of `count`.
    displaced: lost when two branches met, and the one with more work won.
    """

    rollbacks: tuple[PageRollback, ...] = ()
    count: int = 0
    rolled_back: int = 0
    displaced: int = 0


class PageFacts(Struct, frozen=True, kw_only=True):
    """Everything that the page shows, and the body of `/page.json`.

    id: the start of the swarm's id, as in links.
    costs: what a member with the default settings gives, and what others see of it.
    invite: the public invite, if there is one.
    founder: the nickname of the member to ask for a new link, if it is public.
    is_full: a newcomer would get no place.
    extras: those that the install command needs.
    online: all known members. `training` counts those that train now, which no server does.
    run: how far the run has come, as the member that serves the page sees it at the Unix `time`.
    credit: the leading members of the `credited` ones. `present` has the ids of those that are online.
    sample_by: the short id of the member that sent the sample, so that an owner can revoke it.
    account: the curve and its rollbacks. The roster is not public.
    is_split: whether members in reach train two histories.
    is_too_good: the score may be too good. The overview has the kinds of its caveats.
    """

    id: str
    name: str
    task: str
    strategy: str
    overview: Overview
    link: LinkFacts
    costs: tuple[tuple[str, str], ...] = ()
    about: str = ""
    licence: str = ""
    source: str = ""
    invite: str = ""
    founder: str = ""
    is_full: bool = False
    needs_files: bool = False
    needs_code: bool = False
    is_attached: bool = False
    online: int = 0
    credited: int = 0
    credit: CreditTable = CreditTable("")
    present: tuple[str, ...] = ()
    progress: AgreedProgress = AgreedProgress()
    sample_by: str = ""
    extras: tuple[str, ...] = ()
    shares_data: bool = False
    training: int = 0
    run: Progress = Progress()
    time: int = 0
    lost: LostWork = LostWork()
    account: Account = Account()
    is_split: bool = False
    is_too_good: bool = False
    has_own_data: bool = False


def lost_work(register: Catalogue, example_tokens: int) -> LostWork:
    unit = example_tokens or 1
    latest = register.rollbacks[-ROLLBACKS_SHOWN:]
    rollbacks = tuple(PageRollback(int(one.at), one.lost * unit, one.by is None) for one in latest)
    return LostWork(rollbacks, register.count, register.lost * unit, register.displaced * unit)


def render(facts: PageFacts) -> tuple[dict[str, WebResource], tuple[bytes, ...]]:
    """Return the replies by path, and the stream's events. Links are relative, to work behind a proxy."""
    template, values, view = _template(), msgspec.structs.asdict(facts), facts.overview
    has_ended = view.state == "ended"
    of_stage = (one for one in facts.account.curve if one.stage == facts.account.stage)
    values["accuracies"] = [one for one in of_stage if one.accuracy is not None]
    values["title"] = f"{'Finished: ' * has_ended}{_text(facts.name)} · a p2ptrain swarm"
    values |= {"has_ended": has_ended, "gives_model": has_ended and view.model != "none"}
    values["takes_files"] = values["gives_model"] and facts.has_own_data and facts.needs_files
    replies = {"/page.json": WebResource(msgspec.json.encode(facts), "application/json")}
    for path, root in _roots(facts.id).items():
        plain, secure = (template.render(values, root=root, is_secure=one).encode() for one in (False, True))
        replies[path] = WebResource(plain, "text/html", over_https=WebResource(secure, "text/html"))
    replies |= {f"/{name}": WebResource(_static(name).encode(), "text/javascript") for name in SCRIPTS}
    context = template.new_context(values | {"root": "./"})
    events = [{"section": name, "html": "".join(template.blocks[name](context))} for name in LIVE_SECTIONS]
    pulse = {"time": facts.time // PULSE_S * PULSE_S}
    return replies, tuple(map(msgspec.json.encode, [*events, {"title": values["title"]}, pulse]))


@cache
def withdrawn(id_: str) -> dict[str, WebResource]:
    """Return the replies by path that stand in for the page of a swarm that is no longer public."""
    template = jinja2.Template(_static("gone.html"), autoescape=True)
    replies = {
        path: WebResource(template.render(style=_style(), root=root).encode(), "text/html", 410)
        for path, root in _roots(id_).items()
    }
    return replies | {"/gone.js": WebResource(_static("gone.js").encode(), "text/javascript")}


def _roots(id_: str) -> dict[str, str]:
    """Return the page's paths, each with the way from there to the site's root."""
    return {"/": "./", f"/j/{id_}": "../", f"/j/{id_}/": "../../"}


@cache
def security_headers() -> dict[str, str]:
    digest = base64.b64encode(hashlib.sha256(_style().encode()).digest()).decode()
    return {
        "Content-Security-Policy": f"default-src 'none'; script-src 'self'; style-src 'sha256-{digest}'; "
        "img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-cache",
        "Server": "p2ptrain",
    }


@cache
def _static(name: str) -> str:
    return (files("p2ptrain.daemon.page") / "static" / name).read_text(encoding="utf-8")


def _style() -> Markup:
    """Return the style sheet. It is inline, so that the first reply is enough to paint the page."""
    return Markup(svg.STYLE + _static("page.css"))  # noqa: S704 - constants


@cache
def _template() -> jinja2.Template:
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    environment.filters.update(
        text=_text,
        checked=formatting.checked,
        in_model=formatting.in_model,
        training_time=formatting.training_time,
        rounded=rounded,
        perplexity=progress.perplexity,
        bits_per_byte=progress.shown_bits_per_byte,
        image_url=_image_url,
        milestone=sentence_of,
        date=overview.date,
        sentence=lambda text: text and f"{text[0].upper()}{text[1:]}.",
        json=lambda value: msgspec.json.encode(value).decode(),
        percent=formatting.percent,
        number=formatting.number,
        size=formatting.human_bytes,
        duration=formatting.human_seconds,
    )
    environment.tests["helper"] = formatting.is_helper
    words = {
        "install": installation,
        "invites": invites,
        "words": progress,
        "summary": overview,
        "unconfirmed": formatting.UNCONFIRMED,
        "command": _command,
        "ending": _ending,
        "basis": _basis,
        "run_chart": curve_svg.draw,
    }
    return environment.from_string(
        _static("page.html"), {"style": _style(), "accuracy_chart": _accuracy_chart, **words}
    )


def _text(text: str) -> str:
    return "\n".join(clean(line.replace("\t", " "), len(line)) for line in text.splitlines())


@jinja2.pass_context
def _command(context: jinja2.runtime.Context, id_: str, form: str, name: str) -> Markup:
    """Show a command with a button that copies it. The form's slash marks the place of the link."""
    link: LinkFacts = context["link"]
    public = link.invite and "#".join(filter(None, (link.url, link.invite)))
    code = svg.tag("code", form.replace("/", public or "LINK"), id=id_, data_form=form)
    button = svg.tag("button", "Copy", id=f"copy-{id_}", aria_label=f"Copy the {name} command")
    return svg.tag("div", code + button, class_="command")


def _ending(ends: float, now: int) -> Markup:
    """Say when the run ends, in UTC. The script changes that to the visitor's time."""
    text = progress.end(ends, datetime.fromtimestamp(now, UTC))
    if ":" not in text:
        return escape(text)
    at = progress.round_end(ends, datetime.fromtimestamp(now, UTC))
    return Markup('<time datetime="{}">{} UTC</time>').format(at.isoformat(timespec="minutes"), text)


def _basis(run: Progress, now: int) -> str:
    return progress.in_utc(progress.basis(run, datetime.fromtimestamp(now, UTC)))


def _image_url(jpeg: bytes) -> str:
    """Return a data URL, or nothing unless this is a small baseline JPEG. No image library sees the bytes."""
    at = len(JPEG_START)
    while jpeg[at : at + 2] in JPEG_PREAMBLE:
        at += 2 + int.from_bytes(jpeg[at + 2 : at + 4])
    sides = (int.from_bytes(jpeg[at + offset : at + offset + 2]) for offset in (5, 7))
    is_baseline = jpeg.startswith(JPEG_START) and jpeg.startswith(JPEG_FRAME, at)
    if is_baseline and all(0 < side <= IMAGE_SIDE_MAX for side in sides):
        return f"data:image/jpeg;base64,{base64.b64encode(jpeg).decode()}"
    return ""


def _accuracy_chart(curve: Sequence[RunPoint], is_labelled: bool) -> Markup:
    known = [(one.time - curve[0].time, one.accuracy or 0.0) for one in curve]
    # Rounded, since an axis cannot be divided between values that are almost equal.
    points = [(at, float(f"{round(value, 9):.5g}")) for at, value in known]
    first, last = (formatting.percent(known[at][1]) for at in (0, -1))
    x = svg.choose_scale(svg.TIMES, points[-1][0], "since the start")
    line = svg.ChartCurve(points, "a", last if is_labelled else "")
    title = f"Validation accuracy went from {first} to {last}"
    return svg.draw(svg.Chart(title, [line], x, svg.SHARE, shows_warmup=True))
