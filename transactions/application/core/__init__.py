"""The core of a transaction: it begins, joins and completes transactions through the coordinator's log."""
