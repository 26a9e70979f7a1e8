"""`quorate playground`: draws and narrates the engines while scenario commands drive them in the simulator.

The whole state is a `Script`, a list of scenario commands. `Replay` runs it, and returns one `Frame` for each step and engine. The browser
and the terminal only display frames.
"""
