"""Classic algorithms in their published form, for reading and comparison. No node runs them."""
