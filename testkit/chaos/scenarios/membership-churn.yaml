name: membership-churn
doc: Members, including the leader, are removed and added back under load, and leadership is transferred.
duration: 24s
cluster: {nodes: 5}
schedule:
  - {at: 0s, for: 3s, fault: remove one-follower}
  - {after: 2s, for: 2s, fault: transfer}
  - {after: 1s, for: 3s, fault: remove leader}
  - {after: 2s, for: 3s, fault: learner one-follower}
