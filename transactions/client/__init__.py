"""The part of a transaction that runs in the application: it begins, joins and completes transactions through the coordinator's log."""
