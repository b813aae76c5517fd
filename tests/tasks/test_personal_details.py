"""Which details are replaced in a text, which columns are left out of a table, and what stays."""

import csv
import gzip
import quopri
import random
import string
import time
import uuid
from pydoc_data.topics import topics

import pytest
from stdnum import ean, luhn

from lab.daemon.helpers import ROOT
from lab.own_files import orders, own_cache, people, write_table  # noqa: F401
from lab.tasks import details as benchmark
from p2ptrain.data.personal import accounts
from p2ptrain.data.personal.replacing import REACH_CHARS, Replacer
from p2ptrain.data.personal.rules import Rules
from p2ptrain.data.records.kinds import Completion, Conversation, with_texts
from p2ptrain.tasks.table import task as table_task
from p2ptrain.tasks.table.identifying import identifies
from p2ptrain.trainer.data import folders

SHARED = ROOT.parent / "shared" / "data"

RANDOM = "Zq3vT8nK1xW5bR7mC2yH9dL4fG6sJ0pA8uE3"
BLOCK = "-----BEGIN EC PRIVATE KEY-----\n" + f"{RANDOM}\n" * 4 + "-----END EC PRIVATE KEY-----"

DETAILS = {
    "[email]": [
        "kim@example.org",
        "Kim.O'Lee+news@mail.example.co.uk",
        "jörg_b@bücher.example",
    ],
    "[phone]": [
        *("+44 20 7946 0123", "+442079460123", "+44 (0)20 7946 0123", "0044 20 7946 0123", "+44 7700 900123"),
        *("020 7946 0123", "(020) 7946 0123", "07700 900123", "030/23125123", "01 99 00 12 34"),
        *("+1 415 555 0123", "+1-415-555-0123", "1-415-555-0123", "(415) 555-0123", "415.555.0123"),
        *("415 555 0123", "(555) 123-4567", "+33\u00a01\u00a099\u00a000\u00a012\u00a034", "(11) 2345-6789"),
    ],
    "[account]": [
        *("4111111111111111", "4111 1111 1111 1111", "5555-5555-5555-4444", "3782 822463 10005"),
        *("4111 1111\n1111 1111", "4111.1111.1111.1111", "6205 5000 0000 0000 004", "\uff14" + "\uff11" * 15),
        *("DE89370400440532013000", "DE89 3704 0044 0532 0130 00", "gb29 nwbk 6016 1331 9268 19"),
        *("MT84 MALT 0110 0001 2345 MTLC AST0 01S", "NO93 8601 1117 947", "DE 89 37040044 0532013000"),
        *("390.533.447-05", "756.9217.0769.85", "360426199101010071", "2 95 10 99 126 111 93"),
        *("RCCMNL83S18D969H", "85.07.30-033.28", "12.531.909-2", "900101-1234568"),
    ],
    "[key]": [
        f"ghp_{RANDOM}",
        f"sk-proj-{RANDOM}",
        f"hf_{RANDOM}",
        f"AKIA{RANDOM[:16].upper()}",
        f"eyJ{RANDOM}.eyJ{RANDOM}.{RANDOM}",
        BLOCK,
    ],
}

AFTER_A_LABEL = {
    "call me on 555-0123.": "call me on [phone].",
    "Tel. 612 34 56 78": "Tel. [phone]",
    '"phone_number": "4155550123"': '"phone_number": "[phone]"',
    f"API_KEY={RANDOM}": "API_KEY=[key]",
    f"Authorization: Bearer {RANDOM}": "Authorization: Bearer [key]",
    "the password is tulip4ever!": "the password is [key]",
    "020 7946 0123 24 hours a day": "[phone] 24 hours a day",
    "2026-01-02 10:30 020 7946 0123 020 7946 0124": "2026-01-02 10:30 [phone] [phone]",
    "请写信给kim@example.org谢谢": "请写信给[email]谢谢",
    "kim@example.org,lee@example.org;+1 415 555 0123": "[email],[email];[phone]",
    f"**API key:** {RANDOM}": "**API key:** [key]",
    "*415-555-0123* 5 pm, or 415-555-0124=20": "*[phone]* 5 pm, or [phone]=20",
    "4111 1111 1111 1111 12/29 123": "[account] 12/29 123",
    "in 2026 4111 1111 1111 1111 123": "in 2026 [account] 123",
    "4111 1111 1111 1111 5555 5555 5555 4444": "[account] [account]",
    "my card: 8600 4954 7331 6478": "my card: [account]",
    "BE68 5390 0754 7034 2500 euros, IBANDE89370400440532013000": "[account] 2500 euros, IBAN[account]",
    "PESEL 44051401359, ИНН: 123456789047.": "PESEL [account], ИНН: [account].",
    "mi DNI es 54362315-K y mi NIE: X2482300W": "mi DNI es [account] y mi NIE: [account]",
    "NHS number 9434765870; my SIN is 123-456-782": "NHS number [account]; my SIN is [account]",
    "password: sunshine": "password: [key]",
    '"password": "correct horse battery staple"': '"password": "[key]"',
    "The password for the router is hunter2024.": "The password for the router is [key].",
    "phone: 612 34 56 70, 612 34 56 71 or 612 34 56 72": "phone: [phone], [phone] or [phone]",
    "12/03/24, 18:05 - 0151 23456789: hi": "12/03/24, 18:05 - [phone]: hi",
    "hi @\u2068447400123456\u2069": "hi @\u2068[phone]\u2069",
    '"from": "447400123456"': '"from": "[phone]"',
    "有事打13812345678吧": "有事打[phone]吧",
    "\uff10\uff19\uff10-1234-5678": "[phone]",
    "or j=C3=B6rg=40exam=\r\nple.org=20": "or [email]=20",
}

INTACT = [
    *("4111 1111 1111 1112", "DE88370400440532013000", "0.4111111111111111", "4111111111111111.25"),
    *("order 4111111111111111", "IMEI 490154203237518", "EAN 4006381333931", "card sent at 1700000000004"),
    *("2019 4111 1111 1111 1111 2020 2021", "4000 4100 4200 4500", "x4111111111111111", "44051401359"),
    *("PESEL 44051401358", "sin 123456782", "390.533.447-06", "54362315K"),
    *("2026-12-31", "31.12.2026", "01/02/2026", "01.02.2026 10:30", "01.02.2026-03.02.2026", "1914-1918"),
    *("2026-01-02T03:04:05+01:00", "2026-01-02 03:04:05 +0100", "08.30-12.00", "20260102030405"),
    *("call me on 01.02.2026", "mobile 2019-2020", "phone costs 1 299 000", "1700000000"),
    *("1,234,567.89", "1.234.567,89 €", "+1 234 567", "+34 612 345 678 EUR", "612 345 678", "-12345678"),
    *("+48.858222, +2.294500", "3.141592653589", "0.0123456789", "0,0712345678", "a + 98172488"),
    *("version 10.0.19045.3803", "1.2.3+20260102", "192.168.100.200", "left-pad@1.3.0", "checkout@v4.1.1"),
    *("ISBN 0-306-40615-2", "ISBN 0471958697", "order 123-456-7890", "'0123456789'", "0x0123456789"),
    *("00 01 02 03 04 05 06 07 08", "123e4567-e89b-12d3-a456-426614174000", "commit " + "5f3a9c1e" * 5),
    *(
        "@functools.wraps(f)",
        "x@self.weight",
        "a@b.T",
        "y@layer.forward(x)",
        "logo@2x.png",
        '"\\n@pytest.mark"',
    ),
    *("git@github.com:us/them.git", "token = next_token_from_stream", "key=sha256_digest_of_file"),
    *(
        "password = read_password2(x)",
        "password is required",
        "sk-learn-compatible-estimator",
        "call(1234567)",
    ),
    *(
        "password: required\n",
        "password: Optional[str] = None",
        "password=self.password,",
        "password: ********",
    ),
    *(
        "password: ${DB_PASSWORD}",
        "password = $_POST['password'];",
        'getpass("Password: ")',
        "PWD=/home/kim/src",
    ),
    *(
        "password is case-sensitive.",
        "let him pass: twenty-one",
        "bus pass: 2*30=60",
        '["password", "username"]',
    ),
    *("postgres://user:password@localhost/db", "http://host:8080/a@b", "password_length = 1234567"),
    *("iPhone: 1299000", "Phone: $1299000", "phone: 15000", "phones.\n#### 655502", "call 2500000 people"),
    *("date -d @1700000000", "人口13812345678元", "5 012 345 678", "01 02 03 04", "0101 1010", "08-12 14-18"),
]


def replaced(text, *words):
    return Replacer(Rules(True, words)).replaced(text)


@pytest.mark.parametrize("around", ["{}", "It is {}.", "({})", '"{}", she said', "a\t{}\nb", "<{}>"])
def test_details_are_replaced_whole(around):
    for placeholder, details in DETAILS.items():
        for detail in details:
            assert replaced(around.format(detail)) == around.format(placeholder)


def test_a_label_or_a_neighbour_decides():
    assert {text: replaced(text) for text in AFTER_A_LABEL} == AFTER_A_LABEL


def test_dates_sums_versions_and_code_stay_intact():
    assert [one for one in INTACT if replaced(f"so {one} it is") != f"so {one} it is"] == []
    manual = "\n".join(topics.values())
    assert replaced(manual) == manual


@pytest.mark.parametrize(
    "form",
    [
        *("Password = {}", '{{"password":"{}","user":"kim"}}', '{{\\"password\\": \\"{}\\"}}', "DB_PASS={}"),
        *("<password>{}</password>", "<td>Password</td><td>{}</td>", "| Password | {} |", "Password:\n{}\n"),
        *(
            "**Password**: `{}`",
            "Password (wifi): {}",
            "--password {} -h db",
            "user kim pass: {}",
            "Пароль: {}",
        ),
        *("User Id=sa;Password={};Initial Catalog=shop", "jdbc:mysql://db/shop?password={}&ssl=true"),
        *("redis://:{}@cache:6379/0", "curl -u kim:{} -v", "mysql -p{} shop", "define('DB_PASSWORD', '{}');"),
    ],
)
def test_only_the_password_is_replaced_whatever_sign_it_has(form):
    for sign in string.punctuation:
        assert replaced(form.format(f"kT3x{sign}9Qw7z")) == form.format("[key]")


@pytest.mark.parametrize("label", ["Phone", "Mobile No.", "Telefoonnummer", "homePhone", "Тел.", "電話番号"])
def test_a_phone_number_is_found_after_any_punctuation(label):
    forms = (
        "**{}:** ",
        "<b>{}</b>: ",
        "{}\t",
        "{}\u00a0: ",
        "{}\uff1a",
        "{}:\n",
        "{} (daytime) - ",
        "'{}' => '",
    )
    for form in forms:
        assert replaced(f"{form.format(label)}612 34 56 70") == f"{form.format(label)}[phone]"
        assert "[phone]" not in replaced(f"{form.format('Total')}612 34 56 70")


def test_nearly_all_generated_details_are_replaced():
    for kind, some in benchmark.planted(seed=0, count=2000).items():
        share = sum(one.is_replaced() for one in some) / len(some)
        assert share >= (0.97 if kind.startswith("phone") else 0.99), kind


def test_generated_times_codes_and_measurements_are_no_accounts():
    rng = random.Random(0)
    kinds = (
        lambda: rng.randrange(10**12, 2 * 10**12),  # milliseconds, microseconds and nanoseconds
        lambda: rng.randrange(10**15, 2 * 10**15),
        lambda: rng.randrange(10**18, 2 * 10**18),
        lambda: (code := f"978{rng.randrange(10**9):09}") + ean.calc_check_digit(code),
        lambda: (code := f"35{rng.randrange(10**12):012}") + luhn.calc_check_digit(code),  # a phone's IMEI
        lambda: rng.random() * 10 ** rng.randrange(8),
        lambda: uuid.UUID(int=rng.getrandbits(128)),
        lambda: rng.randbytes(20).hex(),
        lambda: " ".join(str(rng.randrange(1000, 10_000)) for _ in range(7)),
        lambda: f"{rng.randrange(10**16):,}",
    )
    for make in kinds:
        text = "\n".join(f"it is {make()} now" for _ in range(2000))
        assert [text[start:end] for start, end in accounts.find(text)] == []


def test_generated_sums_stay_sums():
    rng = random.Random(0)
    for _ in range(500):
        a, b, c = (rng.randrange(10 ** rng.randint(7, 13)) for _ in range(3))
        d, e, f = rng.randrange(200, 1000), rng.randrange(200, 1000), rng.randrange(1000, 10_000)
        for text in (f"x = {a} + {b} + {c}", f"{a} * {b}", f"{d}-{e}-{f} = {d - e - f}", f"it may reach {a}"):
            assert replaced(text) == text


def test_encoded_mail_loses_the_same_details_as_plain_mail():
    details = "jörg_b@bücher.example", "+44 20 7946 0123", "password: kT3x=9Qw7z", "Mill Road"
    for at in range(80):
        plain = f"{'Grüße ' * 14}{'-' * at} {' und '.join(details)} dazu"
        encoded = replaced(quopri.encodestring(plain.encode()).decode(), "Mill Road")
        assert quopri.decodestring(encoded).decode() == replaced(plain, "Mill Road")


def test_own_words_are_replaced_whole_in_any_case_and_spelling():
    text = "ANN and Anne of mill\nroad; Ann's Zoe\u0308 (c++) 去东京了"
    hidden = replaced(text, "Ann", "Mill Road", "Zoë", "(c++)", "东京")
    assert hidden == "[private] and Anne of [private]; [private]'s [private] [private] 去[private]了"
    assert Replacer(Rules(False, ("Ann",))).replaced("Ann@example.org") == "[private]@example.org"
    assert replaced("Ann@example.org", "Ann") == "[email]"


def test_a_detail_is_found_wherever_a_long_line_is_cut():
    rng = random.Random(0)
    details = [one for some in DETAILS.values() for one in some]
    text = "".join(f"{'word ' * rng.randrange(9)}and {rng.choice(details)}; " for _ in range(3000))
    whole = Replacer(Rules(True))
    expected = whole.replaced(text)
    assert whole.counts.total() == 3000
    for size in (977, REACH_CHARS, 3 * REACH_CHARS + 1):
        cut = Replacer(Rules(True))
        assert (
            "".join(cut.replaced_pieces(text[at : at + size] for at in range(0, len(text), size))) == expected
        )
        assert cut.counts == whole.counts


@pytest.mark.parametrize(
    "unit",
    [
        "a",
        "a.",
        "a@",
        "@a.",
        "1",
        "0 ",
        "01-",
        "+1 ",
        "(",
        "key=",
        "sk-",
        "eyJ",
        "password ",
        " ",
        BLOCK[:31],
        *benchmark.HARD_UNITS,
    ],
)
def test_one_long_line_takes_linear_time(unit):
    def seconds(chars):
        began = time.process_time()
        replaced(unit * (chars // len(unit)), "a a a b")
        return time.process_time() - began

    short = max(seconds(10_000), 0.002)
    assert seconds(160_000) < 16 * 5 * short  # its square would be 256 times as long


def test_every_text_of_a_conversation_is_replaced():
    mail = "kim@example.org"
    call = {"type": "function", "function": {"name": "send", "arguments": {"to": [mail], "copies": 2}}}
    talk = Conversation([{"role": "user", "content": mail}, {"role": "assistant", "tool_calls": [call]}])
    changed = with_texts(talk, Replacer(Rules(True, ("user",))).replaced)
    assert changed.messages[0] == {"role": "user", "content": "[email]"}
    assert changed.messages[1]["tool_calls"][0]["function"]["arguments"] == {"to": ["[email]"], "copies": 2}
    assert with_texts(Completion(mail, mail), Replacer(Rules(True)).replaced) == Completion(
        "[email]", "[email]"
    )


def test_the_arguments_of_a_tool_are_read_with_their_names():
    def changed(arguments):
        call = {"type": "function", "function": {"name": "save", "arguments": arguments}}
        talk = Conversation([{"role": "assistant", "tool_calls": [call]}])
        return with_texts(talk, Replacer(Rules(True)).replaced).messages[0]["tool_calls"][0]["function"][
            "arguments"
        ]

    assert changed({"newPassword": 'a", b 3;x', "api_key": RANDOM}) == {
        "newPassword": "[key]",
        "api_key": "[key]",
    }
    assert changed({"phones": ["6123456", 6123457]}) == {"phones": ["[phone]", "[phone]"]}
    assert changed({"phone": {"home": "6123456"}}) == {"phone": {"home": "[phone]"}}
    assert changed({"field": "password", "value": "sunshine"}) == {"field": "password", "value": "[key]"}
    schema = {"password": {"type": "string", "description": "At least 8 signs", "maxLength": 1000000}}
    for harmless in (schema, {"commit": RANDOM, "amount": 6123456, "phone": True, "password": ""}):
        assert changed(harmless) == harmless


# -- tables --------------------------------------------------------------------------------------------

NAMES = [one.name for one in people(20)]
SURNAMES = [one.split()[1] for one in NAMES]
NUMBERS = [str(4155550100 + 7 * at) for at in range(20)]
COUNTS = [str(5 + 7 * at) for at in range(20)]


@pytest.mark.parametrize(
    ("heading", "cells", "held"),
    [
        *((one, SURNAMES, "people's names") for one in ("Customer", "last_name", "Kundenname")),
        ("first name", SURNAMES[:3], "people's names"),
        ("doctor", NAMES[:3], "people's names"),
        ("column 3", NAMES, "people's names"),
        ("notes", ["none", "kim@example.org"], "e-mail addresses"),
        ("x", [one.phone for one in people(20)], "phone numbers"),
        ("x", ["cash", "voucher", "card 4111 1111 1111 1111"], "account numbers"),
        ("Home Phone", NUMBERS, "phone numbers"),
        ("Kontonummer", NUMBERS, "account numbers"),
        ("customer_id", [f"C{at}" for at in range(20)], "account numbers"),
        ("x", [f"DE{at:02} 3704 0044 0532 0130 00" for at in range(3)], "account numbers"),
        ("shipping address", SURNAMES, "addresses"),
        ("x", [f"{at} {one} Road" for at, one in enumerate(SURNAMES)], "addresses"),
        ("x", [f"{one}straße {at}" for at, one in enumerate(SURNAMES)], "addresses"),
        ("customer", ["new", "returning"], ""),
        ("customer_type", SURNAMES, ""),
        ("phone_service", ["Yes", "No"], ""),
        ("phone", ["Yes", "No"], ""),
        ("Name", ["Iris-setosa", "Iris-virginica", "Iris-versicolor"], ""),
        ("Street", ["Pave", "Grvl"], ""),
        ("product_name", NAMES, ""),
        ("city", NAMES, ""),
        ("account length", NUMBERS, ""),
        ("tax", [f"{at}.25" for at in range(20)], ""),
        ("owner", ["0", "1", "2", "3"], ""),
        ("seconds", NUMBERS, ""),
        *((one, NAMES, "people's names") for one in ("Cardholder Name", "Planner", "School principal")),
        *((one, NAMES[:3], "people's names") for one in ("Caregiver", "storemanager", "Manager of store")),
        *((one, NAMES, "") for one in ("Name of store", "productname", "City of birth", "Manager's store")),
        *((one, COUNTS, "") for one in ("Customers", "no_of_employees", "Staff", "# of members", "numUsers")),
        *((one, NUMBERS, "") for one in ("Passengers", "mobile users", "tax")),
        ("no_employees", ["1-5", "6-25", "26-100", "100-500", "500-1000", "More than 1000"], ""),
        *((one, COUNTS, "account numbers") for one in ("CustomerID", "Employee Number", "Customer #")),
        ("Contacts", [f"612 34 56 {at:02}" for at in range(20)], "account numbers"),
        ("Customer", NUMBERS, "account numbers"),
        ("Customers", [f"C{at}" for at in range(20)], "account numbers"),
        ("Customers", NAMES, "people's names"),
        *((one, SURNAMES, "people's names") for one in ("c_first_name", "fname", "tblLastName", "lname_txt")),
        *((one, SURNAMES, "people's names") for one in ("Фамилия", "ФИО врача", "Ім'я", "Прізвище клієнта")),
        *((one, SURNAMES, "addresses") for one in ("Адрес", "Адрес доставки", "c_street_1")),
        ("x", [f"ул. Тестовая, д. {at}" for at in range(20)], "addresses"),
        *((one, NUMBERS, "phone numbers") for one in ("Номер телефона", "c_phone")),
        ("№ счёта", NUMBERS, "account numbers"),
        *((one, SURNAMES, "") for one in ("Имя файла", "Тип клиента", "customer segment", "file_name")),
        *((one, COUNTS, "") for one in ("Количество клиентов", "first_name_length", "Сумма счёта")),
    ],
)
def test_a_column_is_known_by_its_heading_or_its_cells(heading, cells, held):
    are_numbers = all(one.replace(".", "").isdigit() for one in cells)
    assert identifies(heading, cells, () if are_numbers else cells) == held


def inspected(file, **settings):
    folders.set_user_data(str(file))
    return table_task.task.configure(settings)


def test_identifiers_stay_out_unless_their_owner_names_them(tmp_path, capsys):
    file = write_table(tmp_path / "orders.csv", orders(people(20)))
    assert inspected(file, target="late").columns.split() == ["plan", "amount"]
    assert "customer (people's names), email (e-mail addresses)" in capsys.readouterr().err
    assert inspected(file, target="late", keep="Customer").columns.split() == ["customer", "plan", "amount"]


def test_a_request_has_no_identifiers_unless_this_member_names_them(tmp_path):
    ours = [[row[0], *row[-3:]] for row in orders(people(20))]
    cfg = inspected(write_table(tmp_path / "ours.csv", ours), target="late", keep="customer")
    theirs = people(20, seed=1)
    folders.set_user_data(str(write_table(tmp_path / "theirs.csv", orders(theirs))))
    assert not table_task.task.commands.additions(cfg)
    offered = table_task.task.commands.additions(cfg, ["customer", "email"])
    assert [one.name for one in offered.columns] == ["email"]
    assert all(one.name in " ".join(" ".join(offered.lines()).split()) for one in theirs)


@pytest.mark.skipif(not SHARED.exists(), reason="the real data sets are not here")
@pytest.mark.parametrize("name", ["heart", "churn", "mammography", "housing", "diamonds"])
def test_no_column_of_a_real_table_is_taken_for_an_identifier(name, tmp_path, capsys):
    with gzip.open(SHARED / "tables" / f"{name}.csv.gz", "rt") as stream:
        rows = list(csv.reader(stream))
    inspected(write_table(tmp_path / "table.csv", rows), target=rows[0][-1])
    assert "identifies people" not in capsys.readouterr().err
