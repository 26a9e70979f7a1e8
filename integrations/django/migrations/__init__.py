"""The migrations of Quorate's tables."""
