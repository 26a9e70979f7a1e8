"""The HTTP port of a node: health, readiness and metrics, and the templates that all HTML pages share."""
