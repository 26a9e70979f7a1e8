"""The sequential model of the key-value service. `model` builds on `operations` (validation) and `state` (keys, values and revisions)."""
