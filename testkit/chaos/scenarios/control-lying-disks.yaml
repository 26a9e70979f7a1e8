name: control-lying-disks
doc: Must fail. Every disk says that it has synced and has not, and then the power fails everywhere; acknowledged writes are gone.
duration: 8s
schedule:
  - {at: 0s, for: 8s, fault: lying-disk all}
  - {at: 4s, for: 1s, fault: kill all}
expect: {control: true}
