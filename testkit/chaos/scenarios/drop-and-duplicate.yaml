name: drop-and-duplicate
doc: Frames are dropped and duplicated in both directions.
duration: 20s
schedule:
  - {at: 0s, for: 6s, fault: drop 5% + duplicate 5%}
  - {after: 1s, for: 6s, fault: duplicate 50%}
  - {after: 1s, for: 5s, fault: drop 20% + duplicate 20%}
