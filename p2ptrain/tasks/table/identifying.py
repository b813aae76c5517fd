"""Recognises a table's columns that identify people, by their names and by their cells.

A column that is left out by mistake is announced, and its owner can name it. One that is missed reaches the
other members. So the rules lean towards leaving out.
"""

import re
import unicodedata
from collections.abc import Callable, Sequence

from p2ptrain.data.personal.accounts import is_card
from p2ptrain.data.personal.replacing import ACCOUNT, EMAIL, KEY, PHONE, Replacer
from p2ptrain.data.personal.rules import Rules

NAMES, ADDRESSES, ACCOUNTS = "people's names", "addresses", ACCOUNT.plural

FEW = 5
"""A column with no more values than these holds kinds of things, as `customer` may hold `new` and `old`."""

FEW_NUMBERS = 12
"""The same for whole numbers, which may count something."""

NAMES_MIN = 12
"""Under a heading that says nothing, so many values must look like full names."""

MOSTLY = 0.8
CELLS_MAX = 200
CELL_CHARS_MAX = 200
HEADING_CHARS_MAX = 40

_ENDING = "[а-яіє]{0,3}"
"""Of a Cyrillic word. Headings have lost their accents by then, so й reads as и."""

_PERSON = (
    "customer|client|cliente|patient|employee|staff|person|owner|user|member|student|pupil|teacher|doctor"
    "|physician|nurse|driver|passenger|author|contact|sender|recipient|buyer|seller|agent|guest|tenant"
    "|landlord|manager|supervisor|donor|player|applicant|borrower|holder|payee|payer|assignee|salesperson"
    "|salesrep|rep|cust|who|kunden?|kundin|mitarbeiter|ansprechpartner|patienten|paciente|klant"
    f"|(?:кл[иі][еє]нт|покупател|покупец|пац[иі][еє]нт|сотрудник|працівник|заказчик|получател|врач|водител"
    f"|менеджер|пользовател|ученик|студент|владел|контакт){_ENDING}"
)
_NAME_PART = (
    "(?:first|last|full|given|family|middle|maiden|sur|fore|vor|nach|[flm])name|prenom|apellidos?|cognome"
    f"|(?:фамили|прізвищ|презим|отчеств){_ENDING}|фио|піб|побатькові"
)
_NAME = f"name|{_NAME_PART}|nickname|login|nom|nombre|nome|naam|имя|імя|име|логин"
_ADDRESS = (
    "address|addr|street|adresse|anschrift|strasse|direccion|indirizzo|endereco|adres"
    f"|(?:адрес|в?улиц){_ENDING}"
)
_PHONE = f"(?:tele)?phone|tel|telefono?e?|mobile?|movil|cell|handy|fax|whatsapp|msisdn|тел|телефон{_ENDING}"
_ACCOUNT = (
    "account|acct|acc|iban|card|ssn|socialsecurity|passport|licen[cs]e|policy|konto|compte|cuenta|tax(?!$)"
    f"|(?:счет|рахун|паспорт|карт){_ENDING}|снилс|инн"
)
_NUMBER = "id|no|nr|num|number|nummer|numero|code|ref|номер|код"
_BESIDE = (
    "first|last|full|given|family|middle|maiden|display|vor|nach|home|work|office|primary|emergency|billing"
    "|shipping|delivery|mailing|postal|line|bank|credit|debit|created|sold|assigned|by|to|of|de|du|del|s"
)
_THING = (
    "product|item|article|model|make|brand|city|town|county|country|state|region|district|area|place"
    "|location|neighbou?rhood|station|airport|store|shop|branch|team|club|school|university|company|employer"
    "|title|occupation|role|position|department|course|subject|major|category|type|class|kind|species|breed"
    "|colou?r|status|plan|method|reason|diagnosis|condition|drug|genre|industry|sector|origin|destination"
    "|produkt|stadt|^car|^job|file|event|project|campaign|game|movie|film|book|song|app|domain|month|day"
    f"|^(?:товар|продукт|город|міст|стран|регион|магазин|компани|фаил|тип|вид|категори|статус|модел|марк"
    f"|должност|отдел|склад){_ENDING}"
)
_ROLE = (
    "holder|giver|keeper|worker|carer|technician|engineer|mechanic|assistant|officer|director|lead|leader|coach"
    "|captain|clerk|cashier|operator|advis[eo]r|consultant|therapist|surgeon|instructor|guardian|leiter"
)
_OF_ANYTHING = "name|description|desc|label|text|line|group|level|code|detail|full|short|long|new|old|[a-z]"

_IS_THING = re.compile(f"(?:{_THING})(?:e?s)?(?:name|description|desc|line|group)?$")
_IS_PERSON = re.compile(f"(?:^(?:{_PERSON})|{_ROLE}|manager|owner|person|member)s?(?:name)?$")
_SAYS_NOTHING = re.compile(f"(?:{_OF_ANYTHING})s?")
"""Of a heading's main word. In a compound such as `cardholder`, the last part decides."""

_COUNTS = re.compile(rf"(?:no|nr|num|number) of .*|(?:.* |[a-z]*(?:of|num))?(?:{_PERSON}|cell)s")
_MEASURES = re.compile(f"count|total|amount|length|share|(?:количеств|кількіст|числ|сумм){_ENDING}")
_AMOUNT = re.compile(
    r"(?:[A-Za-z ]+ than |[<>=~ ]*)(?!0\d)\d[\d,.' ]*(?:(?:[-\u2013]|to )[\d,. ]+)?\+?[a-z ]*"
)


def _heading(core: str) -> re.Pattern[str]:
    """Match a heading that has one of these words, and otherwise only words that do not change its sense."""
    others = f"(?:{_PERSON}|{_NUMBER}|{_BESIDE}|{core}){{0,4}}"
    return re.compile(f"{others}(?:{core}){others}")


_NAMES_PEOPLE = _heading(f"{_PERSON}|{_NAME}")
_NAMES_PART = re.compile(_NAME_PART)
_IS_KNOWN = re.compile(f"(?:{_PERSON}|{_NAME}|{_ADDRESS}|{_PHONE}|{_ACCOUNT}|{_NUMBER}|{_BESIDE}){{1,3}}")
_SPEAKS_ALONE = re.compile(f"{_NAME_PART}|{_ADDRESS}|{_PHONE}|имя|імя")
_NAMES_ADDRESSES = _heading(_ADDRESS)
_NAMES_PHONES = _heading(_PHONE)
_NAMES_ACCOUNTS = _heading(_ACCOUNT)

_STREET = re.compile(
    r"\d\w*,? (?:\S+ ){1,4}(?:street|st|road|rd|avenue|ave|lane|ln|drive|dr|boulevard|blvd|way|court|ct"
    r"|place|square|close|terrace|crescent)\b"
    r"|(?:stra(?:ss|ß)e|str\.|weg|platz|gasse|allee|straat|laan|gatan|vej) ?\d"
    r"|\d,? (?:rue|avenue|boulevard|chemin) "
    r"|^(?:calle|avenida|via|piazza|rua|ul\.) \D+\d"
    r"|\b(?:в?ул\.|в?улиц[ая]|просп|пр-т|пер\.|пров\.) ?\D+\d"
    r"|\bp\.? ?o\.? box \d",
    re.IGNORECASE,
)
_ACCOUNT_FORM = re.compile(
    r"[A-Z]{2}\d{2}(?: ?[A-Z0-9]){11,30}"  # an IBAN
    r"|\d{4}(?:[ -]\d{4}){3}"  # a payment card
    r"|\d{3}-\d{2}-\d{4}"  # a social security number
    r"|0\d{7,}"
)
_IP_ADDRESS = re.compile(r"\d{1,3}(?:\.\d{1,3}){3}")
_PARTICLES = frozenset(["van", "von", "de", "der", "den", "da", "di", "del", "la", "le", "du", "bin", "al"])


def identifies(heading: str, cells: Sequence[str], categories: Sequence[str] = ()) -> str:
    """Return what a column holds if it identifies people, and otherwise "".

    `cells` are some of its distinct cells. `categories` are the values that other members would get, of
    which a column of numbers has none.
    """
    cells = [one.strip()[:CELL_CHARS_MAX] for one in cells[:CELLS_MAX] if one.strip()]
    words = _words(heading)
    is_text = bool(categories)
    if _is_count(words, cells, is_text=is_text):
        return _by_cells(_main_word(words), cells, categories)
    held = _by_heading(words, cells, is_text=is_text) or _by_cells(_main_word(words), cells, categories)
    return held or _by_heading(_personal_words(words), cells, is_text=is_text)


def _personal_words(words: Sequence[str]) -> list[str]:
    """Return a heading without its unknown words, or nothing if those are what it is about.

    They are if they name a thing or a count, or follow a word such as `customer`, as in `customer segment`.
    """
    known = [one for one in words if _IS_KNOWN.fullmatch(one)]
    others = [one for one in words if one not in known]
    if not known or any(_IS_THING.search(one) or _MEASURES.fullmatch(one) for one in others):
        return []
    return known if words[-1] in known or _SPEAKS_ALONE.search("".join(known)) else []


def _words(heading: str) -> list[str]:
    """Return a heading's words, also those of `camelCase`, in lower case and without accents."""
    spaced = re.sub("(?<=[a-z])(?=[A-Z])", " ", heading[: 2 * HEADING_CHARS_MAX])
    spaced = re.sub("[#№]", " no ", re.sub("(?<=[мМ])['’ʼ]", "", spaced))
    letters = unicodedata.normalize("NFKD", spaced.casefold())
    return re.findall(r"[^\W\d_]+", "".join(one for one in letters if not unicodedata.combining(one)))


def _main_word(words: Sequence[str]) -> str:
    """Return what a heading is about: `manager` for `Store manager name` and `Manager of store`."""
    for phrase in re.split(" (?:of|de|du|del|der|des|at|in|for) ", " ".join(words)):
        if telling := [one for one in phrase.split() if not _SAYS_NOTHING.fullmatch(one)]:
            return re.sub("(?<!spec)ies$", "y", telling[-1])
    return ""


def _is_count(words: Sequence[str], cells: Sequence[str], *, is_text: bool) -> bool:
    """Recognise `Customers` over 250 or over `1-5`. Long figures that are no numbers may be their phones."""
    if is_text and _are_mostly(cells, lambda one: _digits(one) > 6):
        return False
    return bool(_COUNTS.fullmatch(" ".join(words))) and _are_mostly(cells, _AMOUNT.fullmatch)


def _by_heading(words: Sequence[str], cells: Sequence[str], *, is_text: bool) -> str:
    heading = "".join(words)[:HEADING_CHARS_MAX]
    has_many = len(cells) > (FEW if is_text else FEW_NUMBERS)
    are_long_codes = _are_mostly(cells, lambda one: _digits(one) >= 6 and _is_code(one))
    if _NAMES_PHONES.fullmatch(heading) and are_long_codes:
        return PHONE.plural
    if _NAMES_ACCOUNTS.fullmatch(heading) and (are_long_codes or _is_numbered(heading, cells)):
        return ACCOUNTS
    if _NAMES_ADDRESSES.fullmatch(heading) and is_text and has_many:
        return ADDRESSES
    if not _NAMES_PEOPLE.fullmatch(heading):
        return NAMES if _IS_PERSON.search(_main_word(words)) and _are_mostly(cells, _is_full_name) else ""
    if _are_mostly(cells, lambda one: _digits(one) > 0 and _is_code(one)):
        is_numbered = is_text or re.search(f"^id|(?:{_NUMBER})s?$", heading)  # or else it may count them
        return ACCOUNTS if (has_many and is_numbered) or are_long_codes else ""
    are_names = has_many or _NAMES_PART.search(heading) or _are_mostly(cells, _is_full_name)
    return NAMES if is_text and are_names else ""


def _is_numbered(heading: str, cells: Sequence[str]) -> bool:
    """Tell `account no` from `card`, which may hold amounts."""
    is_named_so = re.search(f"(?:{_NUMBER}|account|konto)$", heading) is not None
    return is_named_so and len(cells) > FEW and _are_mostly(cells, _is_code)


def _by_cells(main_word: str, cells: Sequence[str], categories: Sequence[str]) -> str:
    replacer = Replacer(Rules(details=True))
    if _are_mostly(cells, _ACCOUNT_FORM.fullmatch) or (len(cells) > FEW and all(map(is_card, cells))):
        return ACCOUNTS
    # One is enough here, since each category is sent as it stands.
    kinds = {detail.kind for one in categories for detail in replacer.details(one[:CELL_CHARS_MAX])}
    if kind := next((one for one in (EMAIL, KEY, ACCOUNT, PHONE) if one in kinds), None):
        return kind.plural
    if _are_mostly(cells, lambda one: one[0] == "+" and any(replacer.details(one))):
        return PHONE.plural
    if _are_mostly(cells, _STREET.search, 0.5) or _are_mostly(cells, _IP_ADDRESS.fullmatch):
        return ADDRESSES
    are_names = len(cells) >= NAMES_MIN and _are_mostly(cells, _is_full_name)
    return NAMES if are_names and not _IS_THING.search(main_word) else ""


def _are_mostly(cells: Sequence[str], fits: Callable[[str], object], share: float = MOSTLY) -> bool:
    return bool(cells) and sum(bool(fits(one)) for one in cells) >= share * len(cells)


def _digits(cell: str) -> int:
    return sum(map(str.isdigit, cell))


def _is_code(cell: str) -> bool:
    """Return whether a cell is no measured number. A spreadsheet may have added `.0` to a code."""
    return not re.fullmatch(r"-?[\d ,']*[.,]\d*[1-9]\d*|-\d+", cell)


def _is_full_name(cell: str) -> bool:
    words = [one for one in cell.replace(",", " ").split() if one not in _PARTICLES]
    are_words = all(one[0].isupper() and re.sub("[.'’-]", "", one).isalpha() for one in words)
    return 2 <= len(words) <= 4 and are_words
