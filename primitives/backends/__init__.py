"""Where primitives live that several processes share."""
