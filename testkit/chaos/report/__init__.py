"""Renders the record of a chaos run as a self-contained HTML page."""
