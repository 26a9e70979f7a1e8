"""A node's reports about itself: status, readiness, metrics and recent activity."""
