name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 6"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu  # the CUDA build of torch takes several GB

jobs:
  all:
    name: ${{ github.event_name == 'schedule' && 'make test-all' || '.ci/run' }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2  # for older versions of Python and torch
      # As root, it also tests several hosts, Slurm and other users. The runner's Chrome saves installing a browser.
      - run: sudo ln -sf "$(command -v google-chrome)" /usr/local/bin/chromium
      - if: github.event_name != 'schedule'
        run: sudo --preserve-env=PIP_EXTRA_INDEX_URL env "PATH=$PATH" .ci/run
      - if: github.event_name == 'schedule'
        run: |
          sudo .ci/install-programs
          sudo --preserve-env=PIP_EXTRA_INDEX_URL env "PATH=$PATH" make test-all

  coverage:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test ARGS="--cov"
      - run: .venv/bin/coverage report --format=markdown --skip-covered >> "$GITHUB_STEP_SUMMARY"
