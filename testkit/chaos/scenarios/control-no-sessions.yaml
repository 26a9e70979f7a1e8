name: control-no-sessions
doc: Must fail. Clients send again what was uncertain, as a new command and without a session; some of it takes effect twice.
duration: 9s
load: {exactly_once: false}
schedule:
  - {at: 0s, for: 5s, fault: jitter 100ms±90ms + drop 5%}
  - {after: 1s, for: 3s, fault: isolate leader}
expect: {control: true}
