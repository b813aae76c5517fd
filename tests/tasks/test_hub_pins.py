"""On the hub, a file's hash is its pin, all of an address is obeyed, and only what is read is fetched."""

import pyarrow
import pytest
from msgspec.structs import replace
from pyarrow import parquet

from lab.own_files import own_cache  # noqa: F401
from lab.stand_in_hub import running_hub  # noqa: F401
from lab.tasks.language_models import talk
from p2ptrain.data.records.collection import Reader
from p2ptrain.data.records.hub_text import HubRecords
from p2ptrain.data.sources import hub_files, layout
from p2ptrain.data.storage import hub as data_sets
from p2ptrain.data.storage.index import HubRange, load_index
from p2ptrain.protocol.errors import ConfigError
from tests.tasks.crawls import Language, folder_of
from tests.tasks.hub_swarms import (
    found,
    small_shards,  # noqa: F401
)

PAGE = "https://huggingface.co/datasets/us/set"


@pytest.mark.parametrize("branch", ["main", "v2", "refs/convert/parquet"])
def test_a_file_is_found_by_its_hash_after_a_squash(hub, tmp_path, monkeypatch, branch):
    monkeypatch.setattr(data_sets, "_gone", {})
    folder = folder_of(tmp_path / "set", dict.fromkeys(("a.txt", "b.txt", "c.txt"), "the first text"))
    pinned = data_sets.list_files(hub.add("us/set", folder, branch=branch) + f"@{branch}").hub
    hub.repositories["us/set"].commit = "d" * 40
    (folder / "b.txt").write_text("the other text")
    (folder / "c.txt").unlink()
    assert data_sets.read_range(pinned, HubRange(0, 4, 9)) == b"first"
    hub.requests.clear()
    assert data_sets.read_range(pinned, HubRange(0, 0, 3)) == b"the"
    assert len(hub.requests) == 1
    for number, cause in (1, r"b\.txt in us/set has changed"), (2, r"no longer has c\.txt"):
        with pytest.raises(data_sets.HubError, match=cause):
            data_sets.read_range(pinned, HubRange(number, 0, 3))
    if branch != "v2":  # a stored swarm has not noted its branch
        data_sets._gone.clear()
        assert data_sets.read_range(replace(pinned, branch="main"), HubRange(0, 4, 9)) == b"first"


def chosen(typed, subset=""):
    splits = hub_files.data_files(data_sets.address_of(typed), layout.TEXT_KINDS, subset)
    return [one.path for one in splits["train"]]


def test_the_page_of_a_subset_is_obeyed(hub, tmp_path):
    card = "---\nconfigs:\n- {config_name: en, data_dir: en, default: true}\n"
    card += "- {config_name: de, data_dir: de}\n---\n"
    names = "en/train.txt", "de/train.txt", "de/test.txt"
    hub.add("us/set", folder_of(tmp_path / "set", {"README.md": card} | dict.fromkeys(names, "text")))
    assert chosen(f"{PAGE}/viewer") == ["en/train.txt"]
    for end in ("de", "de/", "de/train", "de/train?row=7&views%5B%5D=train"):
        assert chosen(f"{PAGE}/viewer/{end}") == chosen(f"{PAGE}/viewer/{end}", "de") == ["de/train.txt"]
    assert chosen(f"{PAGE}/viewer/de/test") == ["de/test.txt"]
    assert chosen(hub_files.settings_of(data_sets.address_of(f"{PAGE}/viewer/de"))["source"]) == [
        "de/train.txt"
    ]
    for end, subset, cause in (
        ("de/train", "en", "the address says `de`"),
        ("fr/train", "", "no subset `fr`"),
        ("de/other", "", "no split `other`"),
        ("de/train?q=Berlin", "", "searches or filters"),
        ("de/train?f%5Byear%5D%5Bmin%5D=3", "", "searches or filters"),
        ("de/train/more", "", "is not a data set"),
    ):
        with pytest.raises(ConfigError, match=cause):
            chosen(f"{PAGE}/viewer/{end}", subset)


def test_a_partial_copy_is_called_partial_and_has_subsets(hub, tmp_path, capsys):
    names = "de/partial-train/0000.parquet", "de/partial-train/0001.parquet", "en/train/0000.parquet"
    folder = folder_of(tmp_path / "set", dict.fromkeys(names, "PAR1"))
    address = hub.add("us/set", folder, branch="refs/convert/parquet") + "@~parquet"
    assert chosen(address, "en") == [names[2]]
    assert "partial copy" not in capsys.readouterr().err
    for given in (address, "de"), (f"{address}/de",):
        assert chosen(*given) == list(names[:2])
        assert "partial copy" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="several subsets: de, en"):
        chosen(address)


@pytest.mark.parametrize("name", ["text", "messages"])
def test_only_the_columns_that_are_read_are_fetched(hub, tmp_path, name):
    say = Language(0)
    texts = [say.sentence() for _ in range(1200)]
    columns = {
        "embedding": [[say.rng.random() for _ in range(60)] for _ in texts],
        name: texts if name == "text" else [talk("Who?", one) for one in texts],
        "hash": [say.rng.randbytes(200) for _ in texts],
        "label": [at % 2 == 0 for at in range(1200)],
    }
    (tmp_path / "set").mkdir()
    parquet.write_table(pyarrow.table(columns), file := tmp_path / "set/a.parquet", row_group_size=60)
    source = load_index(found(hub.add("us/set", file.parent), size="140k").shards).hub
    assert source.columns == (("text",) if name == "text" else ("messages", "label"))

    def read(source):
        sizes = {}

        def fetch(reference):
            part = source.range_of(reference)
            sizes[part] = part.stop - part.start
            return file.read_bytes()[part.start : part.stop]

        records = HubRecords(source, fetch, Reader())
        return list(map(records.text, range(source.files[0].shards))), sum(sizes.values())

    (some, fewer), (whole, more) = read(source), read(replace(source, columns=()))
    assert some == whole
    assert fewer < more / 5
