name: control-lying-disks
doc: Must fail. Every disk acknowledges fsync without syncing, and then all nodes lose power. Acknowledged writes are lost.
duration: 8s
schedule:
  - {at: 0s, for: 8s, fault: lying-disk all}
  - {at: 4s, for: 1s, fault: kill all}
expect: {control: true}
