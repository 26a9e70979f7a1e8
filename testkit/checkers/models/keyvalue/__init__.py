"""The sequential model of the key-value service: `model`, on `operations` (their form) and `state` (keys, values, revisions)."""
