"""Which test files are the quick part, which a bare `pytest` runs. CI runs the slow part too.

The quick part touches every package and the README's two runs. A new file belongs to it, except in the
folders where most files start daemons or simulate long runs.
"""

from pathlib import Path

HERE = Path(__file__).parent

QUICK_ONLY = {
    "cli": "about bench commands damaged_files errors imports invite join naming outputs plan power_cuts "
    "readme report results status",
    "daemon": "config control_server doctor history lan lifecycle own_loop platforms service settings",
    "installs": "",
    "sim": "allreduce determinism federated gossip layerwise pipeline restart target",
    "whole": "full_disk history",
}
"""In these folders only the named files are quick."""

SLOW = {
    "benchmarks": "methods",
    "net": "fuzz_live lan_computers long_lines long_queue nat_lab nat_matrix portmap_routers resources "
    "streams",
    "page": "browser life link organiser whole_page",
    "released": "examples homes peers",
    "tasks": "bases continuing conversations hub_data hub_failures large_tables text_gossip",
    "trainer": "check data_parallel lean_step sound_learning split tuned_step",
    "tui": "keys run",
}
"""In the others all are quick but these."""


def part_of(file: Path) -> str:
    folder, name = file.relative_to(HERE).parts[0], file.stem.removeprefix("test_")
    if folder in QUICK_ONLY:
        return "quick" if name in QUICK_ONLY[folder].split() else "slow"
    return "slow" if name in SLOW.get(folder, "").split() else "quick"
