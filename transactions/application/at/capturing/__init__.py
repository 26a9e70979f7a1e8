"""Captures the before and after images of each kind of statement, and checks that the statement wrote no other rows."""
