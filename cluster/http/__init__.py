"""The HTTP port of a node, which serves health, readiness and metrics. This package also holds the templates that all HTML pages share."""
