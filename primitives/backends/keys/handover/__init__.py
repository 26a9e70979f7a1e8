"""How a lock passes from one holder to the next: the leader follows each queue and notifies the waiter whose turn has come."""
