"""Reports of verdicts: one HTML page without external files, and JSON."""
