name: snapshot-catch-up
doc: A follower is down or loses its disk while the others discard the log entries that it needs. It must catch up from a snapshot.
duration: 24s
cluster:
  settings: {log: {segment_mib: 1, snapshot_mib: 1, keep_mib: 0}}
load: {value_bytes: 4096}
expect: {snapshots: true}
schedule:
  - {at: 0s, for: 7s, fault: kill one-follower}
  - {after: 2s, for: 6s, fault: wipe-disk one-follower}
