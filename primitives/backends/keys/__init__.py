"""The lock backend that uses the key-value store of a Quorate cluster. Start reading at recipe.py, which has the basic algorithm.

handle.py holds an acquired lock, handover/ has the leader's notifications, and lock_delay.py adds a delay by overriding some steps.
"""
