name: Gate

on:
  push:
  pull_request:

permissions:
  contents: read

concurrency:
  group: gate-${{ github.ref }}
  cancel-in-progress: ${{ github.ref != 'refs/heads/main' }}

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: python:3.15-slim-bookworm
      options: --init # Tests kill processes and wait until they are gone, so something has to reap orphans.
    steps:
      - name: Install git, without which the checkout has no history
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates git
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Compatibility tests run earlier releases from the history.
      - run: .ci/run
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: test-results
          path: build/test-results
