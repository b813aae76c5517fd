"""Prices and dates are read as each country writes them, and what only looks like them is not."""

import subprocess
import sys
from datetime import date, timedelta
from random import Random

import numpy as np
import pytest
from babel.dates import format_date
from babel.numbers import format_currency, get_territory_currencies

from lab.own_files import own_cache  # noqa: F401
from p2ptrain.data.sources import locales
from p2ptrain.data.sources.cells import EPOCH, Spelling
from p2ptrain.data.table_schema import ColumnSpec
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.table.columns import ParsedColumn
from p2ptrain.tasks.table.config import schema_of
from p2ptrain.tasks.table.examples import own_rows
from p2ptrain.tasks.table.reading import RawColumn
from tests.tasks.table_files import configured, write

AMOUNTS = [*Random(0).sample(range(100, 10**7), 30), -500]
DAYS = [date(2020, 1, 1) + timedelta(at) for at in Random(0).sample(range(2000), 30)]


def column(cells, **spelling):
    return ParsedColumn(RawColumn.of("x", *cells), "", spelling=Spelling(**spelling))


def values(cells, kind, **spelling):
    """Return None unless the column is of this kind."""
    found = column(cells, **spelling)
    return found.read(ColumnSpec("x", kind), quietly=True).tolist() if found.kind == kind else None


def days(*dates):
    return [(one - EPOCH).days for one in dates]


def test_every_countrys_prices_are_numbers():
    for country, locale in locales.official():
        for currency in get_territory_currencies(country, date(2026, 1, 1)):
            cells = [format_currency(one, currency, locale=locale) for one in AMOUNTS]
            assert values(cells, "number") == AMOUNTS, (locale, cells[0])


@pytest.mark.parametrize(
    "forms",
    [
        *("{} руб.", "{}р.", "{} рублей", "{} грн", "{} тг", "{} лв", "{} евро", "{},- Kč", "{},-", "{} TL"),
        *(
            "{} lei",
            "{}円",
            "{}元",
            "{}원",
            "{}đ",
            "{} บาท",
            "Rs.{}",
            "Fr. {}.00",
            "usd {}",
            "{} pln",
            "R{}.00",
        ),
        *("{} ₽|{} руб.|{}", "${}|USD {}|US$ {}"),
    ],
)
def test_prices_as_people_type_them_are_numbers(forms):
    forms = forms.split("|")
    assert values([forms[at % len(forms)].format(at) for at in range(20, 60)], "number") == [*range(20, 60)]


@pytest.mark.parametrize(
    ("cell", "value"),
    [("$.50", 0.5), ("($5.25)", -5.25), ("$(5.25)", -5.25), ("-₹5", -5), ("5.25 €-", -5.25)],
)
def test_a_price_keeps_its_sign_and_its_point(cell, value):
    assert values([cell], "number") == [value]


@pytest.mark.parametrize(
    "forms",
    [
        *(
            "P{}",
            "Q{}",
            "No. {}",
            "Top {}",
            "кв. {}",
            "{}K|{}",
            "{}.25M|{}",
            "{} млн|{}",
            "{} тыс.|{}",
            "{} тис.|{}",
        ),
        *("{} km|{} m", "{} км|{} м", "{} кг|{} г", "{} мм|{} см", "{} ft", "{} GB|{} MB", "${}K|${}"),
    ],
)
def test_codes_units_and_multiples_are_no_prices(forms):
    forms = forms.split("|")
    assert column([forms[at % len(forms)].format(at) for at in range(20, 60)]).kind == "category"


def test_a_price_in_another_currency_is_never_taken_at_face_value():
    found = values([*(f"{at} ₽" for at in range(40)), "5 $"], "number")
    assert found[:40] == [*range(40)]
    assert np.isnan(found[40])
    assert "currencies" in column([f"{at} {'₽$'[at % 2]}" for at in range(40)]).describe()


def test_every_countrys_dates_are_read_rightly_or_not_at_all():
    written = {
        tuple(format_date(one, form, locale) for one in DAYS): f"{locale} {form}"
        for _, locale in locales.official()
        for form in ("full", "long", "medium")
    }
    found = {name: values(cells, "date") for cells, name in written.items()}
    assert all(one in (None, days(*DAYS)) for one in found.values())
    assert {name for name, one in found.items() if not one} <= {"mn_MN medium", "th_TH full", "yo_NG medium"}


@pytest.mark.parametrize(
    "cell",
    [
        *(
            "05.10.2021 г.",
            "05.10.2021г",
            "5 ОКТЯБРЯ 2021",
            "05.окт.21",
            "05.10.21 р.",
            "5. Okt. 21",
            "5-Oct-21",
        ),
        *("October 5th, 2021", "Tue, 05 Oct 2021 15:37:00 GMT", "Tue Oct 5 15:37:00 2021", "2021. 10. 05."),
    ],
)
def test_dates_as_people_type_them(cell):
    assert values([cell], "date") == days(date(2021, 10, 5))


@pytest.mark.parametrize(
    "months",
    ["янв фев мар апр май июн июл авг сен окт ноя дек", "Jan Feb Mrz Apr Mai Jun Jul Aug Sep Okt Nov Dez"],
)
def test_excels_abbreviations_are_months(months):
    cells = [f"05.{one}.25" for one in months.split()]
    assert values(cells, "date") == days(*(date(2025, at, 5) for at in range(1, 13)))


def test_the_other_cells_decide_a_month_that_languages_disagree_on():
    assert values(["5 listopada 2021"], "date") is None
    assert values(["5 listopada 2021", "5 stycznia 2021"], "date")[:1] == days(date(2021, 11, 5))
    assert values(["5 listopada 2021", "5 siječnja 2021"], "date")[:1] == days(date(2021, 10, 5))


def test_words_beside_a_date_do_not_settle_its_order():
    with pytest.raises(ConfigError, match="day or its month first"):
        values(["05/10/2021 г."], "date")


@pytest.mark.parametrize(
    "cell", ["12-14 May", "10 min 30", "12 Main Street 34", "31 февраля 2021", "5 ft 11 in"]
)
def test_what_only_looks_like_a_date_is_none(cell):
    assert values([cell], "date") is None


@pytest.mark.parametrize(
    "cell", ["5 октября 2021 г., 15:30", "Oct 5, 2021 at 3:30:10 PM", "2021年10月5日 15:30"]
)
def test_a_date_with_words_has_its_hour(cell):
    assert values([cell], "date") == days(date(2021, 10, 5))
    assert column([cell]).read(ColumnSpec("x", "hour")).tolist() == [15.5]


def test_a_table_of_dollars_and_english_dates_loads_one_language():
    script = """if True:
        from p2ptrain.data.sources import dates, locales, prices
        for cells in (["$5", "$6"], ["5 jan 2021"], ["2021-01-05"], ["C12", "C13"], ["red"], ["5 %"]):
            prices.reader(cells), dates.reader(cells)
        assert not locales.official.cache_info().misses
    """
    subprocess.run([sys.executable, "-c", script], check=True)


def row(at, number):
    rare = f"{number} ₽" if at == 7 else number
    return f"{number} ₽;${at * 37 % 101};{at % 28 + 1} мая 2021 г.;{at % 27 + 1} May 2021;{rare};{at % 2}"


def test_a_table_trains_on_them_and_its_export_reads_them(tmp_path):
    cfg = configured(write(tmp_path, "roubles;dollars;russian;english;rare;y", row))
    assert [one.kind for one in schema_of(cfg).columns] == ["number", "number", "date", "date", "number"]
    assert not own_rows(cfg).isnan().any()


def test_a_swarm_of_an_earlier_edition_reads_what_it_read(tmp_path):
    cfg = configured(write(tmp_path, "roubles;dollars;russian;english;rare;y", row), edition=2)
    kinds = {one.name: one.kind for one in schema_of(cfg).columns}
    assert kinds == {"dollars": "number", "russian": "category", "english": "date", "rare": "number"}
    assert own_rows(cfg).isnan().sum() == 1


def test_a_row_of_signs_holds_units(tmp_path, capsys):
    configured(write(tmp_path, "price;y\n₽;", lambda at, number: f"{number};{at % 2}"))
    assert "it holds units" in capsys.readouterr().err


def test_prices_and_dates_show_that_a_first_row_is_data(tmp_path):
    file = write(
        tmp_path, "5 руб.;5 мая 2021;y", lambda at, number: f"{number} руб.;{at % 28 + 1} мая 2021;y"
    )
    with pytest.raises(ConfigError, match="no header"):
        configured(file)
