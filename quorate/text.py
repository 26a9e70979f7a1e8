"""Text for people, as commands, reports, error messages and the pages of a node write it."""


def counted(number: int, noun: str) -> str:
    """Returns the number with its noun: "1 node", "2,000 nodes"."""
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


def visible(text: str | bytes) -> str:
    """Escapes invalid UTF-8, line breaks, and the characters that control a terminal or change the direction of text."""
    if isinstance(text, bytes):
        text = text.decode("utf-8", "backslashreplace")
    return "".join(letter if letter.isprintable() else letter.encode("unicode_escape").decode() for letter in text)


def capitalized(text: str) -> str:
    """Makes the first letter a capital. Unlike `str.capitalize`, it leaves the other letters as they are."""
    return text[:1].upper() + text[1:]


def quoted(value: object) -> str:
    """Returns the beginning of a refused value, for an error message."""
    if isinstance(value, int) and value.bit_length() > 256:  # Python refuses to format very long integers.
        return f"a number of {value.bit_length()} bits"
    return str(value).lower() if isinstance(value, bool) else f"{value!r:.60}"
