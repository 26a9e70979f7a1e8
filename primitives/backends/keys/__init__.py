"""The lock backend on the keys of a Quorate cluster. Start with recipe.py.

handover/, force_release.py and lock_delay.py each extend the recipe by overriding its steps, and backend.py chooses among them.
"""
