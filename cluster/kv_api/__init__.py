"""The wire format, commands, results and limits that the key-value client and server share. This package imports neither the client nor the
server.
"""
