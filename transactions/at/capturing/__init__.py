"""Runs each kind of statement so that its before and after images are captured, and checks that it wrote no other rows."""
