"""The simulated nodes, network, disks and clocks on which an engine runs."""
