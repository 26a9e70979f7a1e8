"""Reads what people type and save: text files, paths, choices and addresses. `quorate.units` reads numbers, durations and sizes.

A reader returns the value or raises ValueError with a message that quotes the input and says what to write instead; the caller adds the
name of the setting or option. A form that has two meanings is refused, never guessed.
"""
