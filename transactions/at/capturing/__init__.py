"""Runs each kind of statement so that its rows are known before and after, and checks that it wrote nothing else."""
