"""A plugin of pytest: `--dearest N` lists the test files that have taken longest."""

import time
from collections import Counter

import pytest


def pytest_addoption(parser):
    parser.addoption("--dearest", type=int, default=0, metavar="N", help="list the N slowest test files")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    began = time.process_time()
    try:
        return (yield)
    finally:
        item.user_properties.append(("cpu_s", time.process_time() - began))


def pytest_terminal_summary(terminalreporter, config):
    """A file's time includes its waits and its daemons. The CPU time is only that of its own process."""
    if not config.option.dearest:
        return
    seconds, cpu_s = Counter(), Counter()
    for report in (one for reports in terminalreporter.stats.values() for one in reports):
        if isinstance(report, pytest.TestReport):
            file = report.nodeid.partition("::")[0]
            seconds[file] += report.duration
            cpu_s[file] += dict(report.user_properties).get("cpu_s", 0.0) * (report.when == "call")
    terminalreporter.section(f"the dearest files, of {seconds.total():.0f} s in all workers")
    terminalreporter.line("seconds  own CPU  file")
    for file, total in seconds.most_common(config.option.dearest):
        terminalreporter.line(f"{total:7.0f}  {cpu_s[file]:7.0f}  {file}")
