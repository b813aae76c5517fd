"""How many made-up details are replaced, how many hits harmless texts get, and how the time grows."""

import json
import quopri
import re
import string
import sysconfig
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from pydoc_data.topics import topics
from random import Random
from typing import NamedTuple

import click
import phonenumbers
from phonenumbers import PhoneNumberFormat, PhoneNumberType
from stdnum import iban, luhn

from benchmarks.store import store
from p2ptrain.data.personal.replacing import Replacer
from p2ptrain.data.personal.rules import Rules

PASSWORD_FORMS = (
    "password: {}",
    "Password:\t{}\nUser: kim",
    "**Password:** {}",
    "the password is {} if you need it",
    "DB_PASSWORD={}",
    "'password' => '{}',",
    "Mot de passe\u00a0: {}",
    "密码：{}",
)
CONNECTION_FORMS = "Server=db1;Uid=shop;Pwd={};Database=shop", "postgres://shop:{}@localhost/shop"
PHONE_FORMS = (
    "Phone: {}",
    "**Phone:** {}",
    "Tel.\t{}",
    "| Mobile | {} |",
    "Téléphone\u00a0: {}",
    "我的电话：{}",
    "call me on {} tonight",
)
MESSENGER_FORMS = "thanks @{}", "https://wa.me/{}"

ACCOUNT_FORMS = "send it to {} please", "{}", "ana,{},12/29", '"value": "{}"', "号码{}谢谢", "({})."

CARDS = {"4": 16, "51": 16, "55": 16, "2221": 16, "2200": 16, "3530": 16, "6011": 16, "62": 16, "37": 15}
IBANS = {"DE": "1" * 18, "GB": "AAAA" + "1" * 14, "FR": "1" * 23, "NL": "AAAA" + "1" * 10, "NO": "1" * 11}
"""Prefixes with their lengths, and countries with the letters and digits of their accounts."""

PLAIN_SIGNS = string.ascii_letters + string.digits
ALL_SIGNS = PLAIN_SIGNS + string.punctuation

PIECE_CHARS = 3
"""A detail counts as missed if so many of its characters in a row are left."""

HARD_UNITS = "password:", "pwd='", "://a:", "@1", "=\n", "Tel: 1", "01 ", "a=40", "4111 ", "DE89 ", "CPF 1"
"""Repeated, each gives the finders a place to look at every few characters."""


class Planted(NamedTuple):
    form: str
    detail: str

    def is_replaced(self) -> bool:
        left = Replacer(Rules(details=True)).replaced(self.form.format(self.detail))
        left = re.sub(r"\[(?:key|phone|email|account)]", "\0", left)
        pieces = (self.detail[at : at + PIECE_CHARS] for at in range(len(self.detail) - PIECE_CHARS + 1))
        return "\0" in left and all(left.count(one) <= self.form.count(one) for one in pieces)


def passwords(rng: Random, count: int, signs: str, forms: tuple[str, ...]) -> Iterator[Planted]:
    for _ in range(count):
        yield Planted(rng.choice(forms), "".join(rng.choices(signs, k=rng.randint(8, 20))))


def examples(style: int, kinds: tuple[int, ...]) -> list[str]:
    """Return the phone library's own example of these kinds for each country."""
    regions = sorted(phonenumbers.SUPPORTED_REGIONS)
    numbers = (phonenumbers.example_number_for_type(one, kind) for one in regions for kind in kinds)
    return [phonenumbers.format_number(one, style) for one in numbers if one]


def mails(rng: Random, count: int) -> Iterator[Planted]:
    """Yield addresses at any place in a line of quoted-printable mail, which is cut after 75 characters."""
    for _ in range(count):
        first, last, host = ("".join(rng.choices(string.ascii_lowercase, k=rng.randint(4, 9))) for _ in "abc")
        line = f"{'-' * rng.randrange(75)} <{first}.{last}@{host}.org> schrieb: Schöne Grüße"
        before, address, after = re.split("[<>]", quopri.encodestring(line.encode()).decode())
        yield Planted(f"{before}<{{}}>{after}", address)


def digits(rng: Random, count: int) -> str:
    return "".join(rng.choices(string.digits, k=count))


def card(rng: Random) -> str:
    prefix, length = rng.choice(list(CARDS.items()))
    number = prefix + digits(rng, length - len(prefix) - 1)
    return number + luhn.calc_check_digit(number)


def bank_account(rng: Random) -> str:
    country, form = rng.choice(list(IBANS.items()))
    account = "".join(rng.choice(string.digits if one == "1" else string.ascii_uppercase) for one in form)
    return country + iban.calc_check_digits(f"{country}00{account}") + account


def as_typed(rng: Random, count: int, make: Callable[[Random], str]) -> Iterator[Planted]:
    for _ in range(count):
        number = rng.choice(("", " ", "-", "\u00a0", "  ")).join(re.findall(".{1,4}", make(rng)))
        yield Planted(rng.choice(ACCOUNT_FORMS), rng.choice((number, number.lower())))


def planted(seed: int, count: int) -> dict[str, list[Planted]]:
    rng = Random(seed)
    usual = PhoneNumberType.FIXED_LINE, PhoneNumberType.MOBILE
    national = examples(PhoneNumberFormat.NATIONAL, usual)
    unspaced = examples(PhoneNumberFormat.E164, usual)
    international = examples(PhoneNumberFormat.INTERNATIONAL, usual) + unspaced
    mobile = examples(PhoneNumberFormat.E164, (PhoneNumberType.MOBILE,))
    kinds = {
        "passwords of letters and digits, after a label": passwords(rng, count, PLAIN_SIGNS, PASSWORD_FORMS),
        "passwords with any signs, after a label": passwords(rng, count, ALL_SIGNS, PASSWORD_FORMS),
        "passwords with any signs, in a connection string": passwords(
            rng, count, ALL_SIGNS, CONNECTION_FORMS
        ),
        "phone numbers with a country code": (Planted("it is {} now", one) for one in international),
        "phone numbers with a leading 0": (
            Planted("it is {} now", one) for one in national if one.lstrip("(").startswith("0")
        ),
        "phone numbers after a label": (Planted(form, one) for form in PHONE_FORMS for one in national),
        "phone numbers in mentions and links": (
            Planted(form, one[1:]) for form in MESSENGER_FORMS for one in mobile
        ),
        "e-mail addresses in quoted-printable mail": mails(rng, count),
        "payment cards": as_typed(rng, count, card),
        "IBANs": as_typed(rng, count, bank_account),
    }
    return {kind: list(some) for kind, some in kinds.items()}


def text_of(file: Path) -> str:
    """Read a text, or the fields of JSON lines."""
    text = file.read_text("utf-8")
    if file.suffix != ".jsonl":
        return text
    return "\n".join(str(one) for line in text.splitlines() for one in json.loads(line).values())


def searched(text: str) -> tuple[int, float]:
    """Return the hits, and the seconds that the search takes."""
    began = time.process_time()
    hits = len(list(Replacer(Rules(details=True)).details(text)))
    return hits, time.process_time() - began


def growth(unit: str) -> float:
    """Return how many times as long a line takes if it is ten times as long."""
    short, long = (min(searched(unit * count)[1] for _ in range(3)) for count in (5_000, 50_000))
    return long / short


@click.command()
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--seed", default=1)
def main(files: tuple[Path, ...], seed: int) -> None:
    """Count the hits in FILES, which should have no details, and in Python's manual and modules."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    texts = {one.name: text_of(one) for one in files}
    texts["Python's manual"] = "\n".join(topics.values())
    texts["Python's modules"] = "\n".join(map(text_of, modules))
    found = [
        {"kind": kind, "count": len(some), "replaced": sum(map(Planted.is_replaced, some))}
        for kind, some in planted(seed, 5000).items()
    ]
    rows = []
    for name, text in texts.items():
        hits, seconds = searched(text)
        rows.append({"text": name, "hits": hits, "mb_s": len(text) / 1e6 / seconds})
    store({"details": found, "texts": rows, "growth": max(map(growth, HARD_UNITS))})


if __name__ == "__main__":
    main()
