name: control-log-shipping
doc: Must fail. Log shipping acknowledges unreplicated writes. Its primary is isolated, and a replica is promoted manually.
engine: logship
duration: 6s
schedule:
  - {at: 0s, for: 6s, fault: isolate leader}
  - {at: 2s, for: 1s, fault: promote-by-hand one-follower}
expect: {control: true}
