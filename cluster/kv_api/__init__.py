"""What the key-value client and server share."""
