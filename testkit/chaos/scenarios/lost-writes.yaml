name: lost-writes
doc: One node at a time has its log shortened, its disk rolled back or its machine cloned. The cluster repairs itself.
duration: 45s
schedule:
  - {at: 2s, for: 6s, fault: shorten-log leader}
  - {after: 2s, for: 6s, fault: roll-back-disk random}
  - {after: 2s, for: 6s, fault: clone random}
