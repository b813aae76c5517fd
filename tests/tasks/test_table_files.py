"""No row or value of a table is lost or misjudged in silence, and predictions read it as training did."""

import csv
import io
import runpy
import subprocess
import sys
from datetime import date

import pyarrow
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pyarrow import parquet

from lab.daemon.helpers import p2ptrain
from lab.own_files import customers, own_cache, write_table  # noqa: F401
from p2ptrain.data.sources.rows import Dialect
from p2ptrain.data.sources.splits import SPLITS
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.table import predictions
from p2ptrain.tasks.table import task as table_task
from p2ptrain.tasks.table.reading import read_table
from p2ptrain.trainer.data import folders
from tests.tasks.spellings import american, german
from tests.tasks.table_files import configured, write


def counts(cfg):
    return [len(table_task.data(cfg, split)) for split in SPLITS]


LINES = ["1,2,a", "", ",,", "x,z,y", "Total,,b", "Total,3,b", "4,5", '6,"7\n8",a', '9,1,"cut', "note"]


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(LINES), max_size=12), st.sampled_from([3, 60]), st.sampled_from(",;\t"))
def test_rows_read_and_reported_are_those_written(tmp_path_factory, lines, plain, separator):
    file, lines = tmp_path_factory.getbasetemp() / "rows.csv", [LINES[0]] * plain + lines
    file.write_text("\n".join(["Title", "x,z,y", *lines, ""]).replace(",", separator))
    found = read_table(file, ("y",), Dialect())
    assert len(found.lines) + found.account.left_out("row") == 1 + len(lines)
    written = file.read_text().split("\n")
    assert [written[at - 1].split(separator)[0] for at in found.lines] == found.columns["x"].cells.to_pylist()


def typed():
    return [[int(a), b, float(c), date.fromisoformat(d), e] for a, b, c, d, e in customers()[1:]]


def as_xlsx(file):
    book = pytest.importorskip("openpyxl").Workbook()
    book.active.append(["About this file"])
    sheet = book.create_sheet("data")
    for row in ([], ["Customers"], customers()[0], *typed(), ["Total", None, 5]):
        sheet.append(row)
    book.save(file)


FORMS = {
    "de.csv": lambda file: write_table(file, german(customers()), ";", "cp1252"),
    "us.csv": lambda file: write_table(file, american(customers()), ",", "utf-8-sig"),
    "wide.txt": lambda file: write_table(file, customers(), "\t", "utf-16"),
    "a.xlsx": as_xlsx,
    "a.parquet": lambda file: parquet.write_table(
        pyarrow.table(list(zip(*typed(), strict=True)), customers()[0]), file
    ),
}


@pytest.mark.parametrize("name", FORMS)
def test_each_form_gives_the_same_rows_and_predictions(tmp_path, capsys, name):
    FORMS[name](tmp_path / name)
    configured(tmp_path / name, target="fee")
    assert ("left out 1 row (line 204): a total" in capsys.readouterr().err) == (name == "a.xlsx")
    cfg = configured(write_table(tmp_path / "clean.csv"), target="fee", data="same")
    predict = runpy.run_path(str(tmp_path / "predict.py"))["predict"]
    assert predict(tmp_path / name) == predict(tmp_path / "clean.csv")
    folders.set_user_data(str(tmp_path / name))
    table_task.compare(cfg)


def test_predict_py_needs_no_p2ptrain_and_reads_one_unclear_row_as_training_did(tmp_path):
    cfg = configured(
        write(tmp_path, "x;day;y", lambda at, x: f"{x};{1 + at % 28}/02/2026;{at % 17}".replace(".", ","))
    )
    (tmp_path / "new.csv").write_text("day;x\n01/02/2026;1.234\n")
    code = (
        "import sys, runpy; sys.modules['p2ptrain'] = None; runpy.run_path('predict.py', run_name='__main__')"
    )
    printed = subprocess.check_output([sys.executable, "-c", code, "new.csv"], cwd=tmp_path)
    (tmp_path / "clear.csv").write_text("day,x\n2026-02-01,1234\n")
    assert (cfg.columns, [float(printed)]) == (
        "x\nday",
        predictions.predict_with_export(tmp_path, tmp_path / "clear.csv"),
    )


@pytest.mark.parametrize(
    ("labels", "given", "classes"),
    [
        ("EU NA APAC", {}, "APAC EU NA"),
        ("yes NA no", {}, "no yes"),
        ("Asia NA ?", {"missing": "?"}, "Asia NA"),
        ("3.1 3.10 007", {"predict": "classes"}, "007 3.1 3.10"),
        ("1 1.0 0", {}, "0 1"),
        ("+ - ?", {}, "+ -"),
        ("None Stone y", {}, "None Stone y"),
        ("継続 解約 休止", {}, "休止 継続 解約"),
    ],
)
def test_classes_are_those_of_the_file(tmp_path, labels, given, classes):
    file = write(tmp_path, ",x,y", lambda at, x: f"{at},{x},{labels.split()[at % 3]}", encoding="cp932")
    cfg = configured(file, **given)
    assert (cfg.columns, cfg.classes.split()) == ("x", classes.split())


def test_none_among_numbers_is_missing_and_reported(tmp_path, capsys):
    cfg = configured(write(tmp_path, "x,y", lambda at, x: f"{x},{'None' if at % 3 else x}"))
    assert (cfg.classes, sum(counts(cfg))) == ("", 30)
    assert "left out 60 rows (line 3, line 4, line 6, ...): `y` is None" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("header", "row", "asked", "answer"),
    [
        ("5.5,3.1,y", lambda at, x: f"{x},{x},{'yn'[at % 2]}", "header=0", {"header": 0, "target": 3}),
        ("x,y", lambda at, x: f"{x},{('3.1', '3.10', '3.2')[at % 3]}", "predict=", {"predict": "classes"}),
        ("x;y", lambda at, x: f"1.{100 + 3 * at};{at % 2}", "decimal=", {"decimal": "comma"}),
        ("x,y", lambda at, x: f"{1 + at % 9}/02/2026,{at % 2}", "day_first=", {"day_first": True}),
        (
            "x;y;z",
            lambda at, x: f"{x};{at % 2};" + {9: '"a', 70: '5"'}.get(at, "b"),
            "quotes=",
            {"quotes": False},
        ),
    ],
)
def test_a_doubt_names_the_setting_that_settles_it(tmp_path, header, row, asked, answer):
    with pytest.raises(ConfigError, match=asked):
        configured(write(tmp_path, header, row))
    assert sum(counts(configured(tmp_path / "a.csv", **answer))) == 90 + ("header" in answer)


def test_the_brand_total_is_data(tmp_path):
    file = write(
        tmp_path, "brand,x,remark,y", lambda at, x: f"{('Total', 'Star', 'Sun')[at % 3]},{x},,{at % 2}"
    )
    assert sum(counts(configured(file))) == 90


def test_duplicates_share_a_split_unless_they_are_chance(tmp_path):
    cfg = configured(write_table(tmp_path / "b.csv", customers() + customers()[1:] * 3), target="churned")
    assert sum(len(table_task.data(cfg, split).tensors[0].unique(dim=0)) for split in SPLITS) == 200
    cfg = configured(write(tmp_path, "sex,deck,y", lambda at, _: f"{'mf'[at % 2]},{'abc'[at % 3]},{at % 2}"))
    assert len(table_task.data(cfg, "train").tensors[0].unique(dim=0)) == 6


def test_the_users_splits_are_respected(tmp_path, capsys):
    (header, *rows), folder = customers(), tmp_path / "set"
    folder.mkdir()
    for name, some in (("Train", rows[:151]), ("valid", rows[150:]), ("sample_submission", rows)):
        write_table(folder / f"{name}.csv", [header, *some])
    write_table(folder / "test.csv", [row[:-1] for row in customers()])
    train, validation, test = counts(configured(folder, target="churned"))
    assert (train + test, validation) == (150, 50)
    said = capsys.readouterr().err
    assert all(f"({one})" in said for one in ("test.csv", "sample_submission.csv", "Train.csv line 152"))


def test_try_writes_predictions_that_stay_text(tmp_path):
    file = write(tmp_path, "x,y", lambda at, x: f"{x},{('=a', '@b')[at % 2]}")
    (tmp_path / "new.csv").write_text("note,x\n=1+1,-5\nb;+c\x1b,7\n")
    given = "try", "--task=table", "--data", file, "--set=target=y", tmp_path / "new.csv"
    header, first, second = csv.reader(io.StringIO(p2ptrain(*given).out))
    assert header == ["note", "x", "predicted y", "probability"]
    assert (first[:2], first[2][0], second[0]) == (["'=1+1", "-5"], "'", "b;'+c·")
    assert "wrote 2 predictions" in p2ptrain(*given, "-o", tmp_path / "out.csv").err
    assert (tmp_path / "out.csv").read_text("utf-8-sig").split("\n")[1].split(",") == first
    assert "is the file to predict" in p2ptrain(*given, "-o", given[-1]).err
