"""Lock handover: the leader tracks each wait queue and notifies the waiter that acquires the lock next."""
