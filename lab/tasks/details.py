"""Makes up personal details in the forms that people type."""

import quopri
import re
import string
from collections.abc import Callable, Iterator
from random import Random
from typing import NamedTuple

import phonenumbers
from phonenumbers import PhoneNumberFormat, PhoneNumberType
from stdnum import iban, luhn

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
