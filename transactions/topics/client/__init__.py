"""The part of topics that runs in the application: sending and consuming, messages as a branch of a transaction, and administration."""
