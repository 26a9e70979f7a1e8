"""Renders verdicts as JSON or as a self-contained HTML page."""
