name: one-way
doc: The leader is heard and hears nothing; then it hears and is not heard; then a follower.
duration: 24s
schedule:
  - {at: 0s, for: 4s, fault: one-way follower / leader}
  - {after: 2s, for: 4s, fault: one-way leader / follower}
  - {after: 2s, for: 4s, fault: one-way one-follower / leader}
  - {after: 2s, for: 4s, fault: one-way leader / one-follower}
