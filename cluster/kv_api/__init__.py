"""What the key-value client and server share: the wire format, commands, results and limits. It imports neither of them."""
