# shellcheck shell=bash
# The settings that .ci/run and .ci/full share. Both run as root on Debian 12.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
export REQUIRE_SERVERS=1 # A skipped test counts as failed; see tests/conftest.py.
export PYTHONUNBUFFERED=1
unset PYTHONDONTWRITEBYTECODE # The modules of the dev environment are compiled on their first import.
# Debian's Python is the oldest supported version, and about a quarter faster than one built without optimizations.
export PYTHON=${PYTHON:-/usr/bin/python3}

section() { printf '\n=== %s (after %d s)\n' "$*" "$SECONDS"; }
