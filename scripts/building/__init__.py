"""Builds the distributions: `backend` is the interface for pip, and `compiling` runs mypyc for the compiled build."""
