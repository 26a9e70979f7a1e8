"""The HTTP port of a node, which serves health, readiness and metrics, and the templates that all HTML pages share."""
