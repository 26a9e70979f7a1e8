"""What AT mode needs from each kind of database."""
