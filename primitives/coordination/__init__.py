"""Locks, semaphores, elections, barriers, latches, counters and work queues."""
