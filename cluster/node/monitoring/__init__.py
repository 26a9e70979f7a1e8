"""What a node reports about itself: status, readiness, metrics and recent activity."""
