"""The records, commands and status of durable sagas, and the client that sends those commands."""
