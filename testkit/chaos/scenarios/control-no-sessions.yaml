name: control-no-sessions
doc: Must fail. Clients without sessions retry uncertain writes as new commands, so some writes take effect twice.
duration: 9s
load: {exactly_once: false}
schedule:
  - {at: 0s, for: 5s, fault: jitter 100ms±90ms + drop 5%}
  - {after: 1s, for: 3s, fault: isolate leader}
expect: {control: true}
