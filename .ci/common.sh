# shellcheck shell=bash
# The settings that .ci/run and .ci/full share. Both run as root on Debian 12, with Python 3.15 on PATH.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
export REQUIRE_SERVERS=1 # A skipped test counts as failed; see tests/conftest.py.
export PYTHONUNBUFFERED=1
unset PYTHONDONTWRITEBYTECODE # The modules of the dev environment are compiled on their first import.

section() { printf '\n=== %s (after %d s)\n' "$*" "$SECONDS"; }
