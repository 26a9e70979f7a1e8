name: all-crash-restart
doc: The power fails everywhere at once, in the middle of writing, and comes back. What was acknowledged is there.
duration: 20s
schedule:
  - {at: 2s, for: 1s, fault: kill all}
  - {after: 5s, for: 1s, fault: kill all --torn-tail}
  - {after: 5s, for: 1s, fault: kill all --lose-unsynced}
