"""Parses user input: text files, paths, choices and addresses. `quorate.units` parses numbers, durations and sizes.

A parser returns the value, or raises ValueError with a message that quotes the input and says what to write instead. The caller adds the
name of the setting or option. Ambiguous input is always rejected.
"""
