"""The commands of the test kit: `sim`, `chaos`, `proxy`, `verify`, `compare` and `bench`."""
