"""The commands that run and administer a cluster: nodes, members, status, backups and upgrades."""
