# Builds the distributions and keeps them as artifacts. It publishes nothing.
name: Wheels

on:
  push:
    tags: ["*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  interpreted:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Build the sdist, and the pure wheel from it
        run: pipx run build
      - name: Test the wheel
        run: |
          pip install dist/*.whl
          python scripts/building/try_installation.py interpreted
      - uses: actions/upload-artifact@v4
        with:
          name: interpreted
          path: dist

  compiled:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Build and test a wheel for each Python, as [tool.cibuildwheel] in pyproject.toml says
        run: |
          pip install cibuildwheel==4.4.0
          cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@v4
        with:
          name: compiled-${{ matrix.runner }}
          path: dist
