"""A proxy that injects network faults between live nodes, frame by frame on each directed link, and its control API."""
