"""The cases of `scripts/bench features`. They run in an environment that has Quorate and the libraries that it is compared with."""
