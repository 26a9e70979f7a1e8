"""The sequential model of the key-value service. The `model` module builds on `operations`, which validates input, and on `state`, which
tracks keys, values and revisions.
"""
