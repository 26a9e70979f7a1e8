"""The safety properties that the engine simulator checks during a run."""
