"""The root of the checkout, for tests that read its documentation, scripts or deployment files."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
