name: control-log-shipping
doc: Must fail. Log shipping acknowledges what no other node has; its primary is cut off, and a replica is promoted by hand.
engine: logship
duration: 6s
schedule:
  - {at: 0s, for: 6s, fault: isolate leader}
  - {at: 2s, for: 1s, fault: promote-by-hand one-follower}
expect: {control: true}
