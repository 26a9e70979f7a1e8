name: all-crash-restart
doc: All nodes lose power in the middle of writing and then restart. Every acknowledged write must survive.
duration: 20s
schedule:
  - {at: 2s, for: 1s, fault: kill all}
  - {after: 5s, for: 1s, fault: kill all --torn-tail}
  - {after: 5s, for: 1s, fault: kill all --lose-unsynced}
