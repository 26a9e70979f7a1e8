"""Text for people, as commands, reports and the pages of a node write it."""


def visible(text: str) -> str:
    """Escapes control characters and line breaks, so that the text can neither command a terminal nor disguise itself."""
    return "".join(letter if letter.isprintable() else letter.encode("unicode_escape", "backslashreplace").decode() for letter in text)


def capitalized(text: str) -> str:
    """Makes the first letter a capital. Unlike `str.capitalize`, it leaves the other letters as they are."""
    return text[:1].upper() + text[1:]


def counted(number: int, noun: str) -> str:
    """Returns the number with its noun: "1 operation", "2,000 operations"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"
