"""Makes a stand-in that cannot be installed fail the test. Python ignores an error in `sitecustomize`."""

import os
import sys
from importlib import import_module

FAILURES = "TEST_STAND_IN_FAILURES"
"""Names the file that `tests/conftest.py` reads after each test: a test may expect a process to fail."""

EXIT_CODE = 70


def install(module):
    """Import a stand-in. If that fails, record why and end the process."""
    try:
        import_module(module)
    except BaseException:  # noqa: BLE001 - nothing may continue without it
        try:
            report = f"the stand-in `{module}` is not in force: {import_module('traceback').format_exc()}"
            sys.stderr.write(report)
            with open(os.environ[FAILURES], "a") as file:
                file.write(report)
        finally:
            os._exit(EXIT_CODE)
