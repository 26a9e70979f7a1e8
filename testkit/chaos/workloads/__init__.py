"""What the clients do during a chaos run."""
