name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
        python: ["3.14", "3.15"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Install into a virtual environment, as users do
        run: |
          python -m venv .venv
          scripts=$(python -c "import os; print(os.path.abspath('.venv/' + ('Scripts' if os.name == 'nt' else 'bin')))")
          echo "$scripts" >> "$GITHUB_PATH"
          "$scripts/python" -m pip install torch==2.16.0 torchvision==0.29.2 --index-url https://download.pytorch.org/whl/cpu
          "$scripts/python" -m pip install -c constraints.txt '.[test]'
      - name: Real daemons
        run: |
          p2ptrain demo --task digits --steps 600
          p2ptrain config set network.listen 127.0.0.1
          p2ptrain start -d --task digits --device cpu
          p2ptrain status
          p2ptrain stop
      - name: All tests, as root for their network namespaces
        if: runner.os == 'Linux'
        run: |
          sudo apt-get update -q
          sudo DEBIAN_FRONTEND=noninteractive apt-get install -q -y nftables miniupnpd xvfb
          ruff check . && ruff format --check . && mypy && lint-imports || exit 1
          sudo env "PATH=$PATH" pytest --part all -m ""
      - name: Tests that need neither signals nor namespaces
        if: runner.os != 'Linux'
        env:
          PYTHONUTF8: "1"
        run: >-
          pytest tests/unit tests/sim tests/regressions
          tests/tasks/test_files_of_people.py tests/trainer/test_importing.py
          tests/net/test_upnp.py tests/net/test_long_queue.py tests/daemon/test_platforms.py
          tests/daemon/test_windows.py tests/trainer/test_open_files.py
