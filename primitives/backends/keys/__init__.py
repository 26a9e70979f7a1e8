"""The lock backend that uses the key-value store of a Quorate cluster. Start reading at recipe.py, which has the basic algorithm.

handover/, force_release.py and lock_delay.py extend the algorithm by overriding its steps. backend.py chooses which extensions to use.
"""
