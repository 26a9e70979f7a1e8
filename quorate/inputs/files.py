"""Expands user-supplied paths and reads text files in the encodings that editors produce. Every read has a size limit."""

import io
import os
import re
from collections.abc import Iterator
from json import detect_encoding
from pathlib import Path
from typing import IO, cast

lazy from quorate.units import format_size

TEXT_BYTES_MAX = 4 << 20
"""The maximum size of a configuration file. For comparison, a file that defines 10,000 replication groups takes about 1 MiB."""
SECRET_BYTES_MAX = 64 << 10
"""The maximum size of a file that contains a token, a password or a database URL."""
CHUNK_BYTES = 64 << 10
_BOM = "\ufeff"
_BOMS_AFTER_NEWLINE = re.compile(f"\n{_BOM}+")


class InputTooLarge(ValueError):
    """A file or one of its lines exceeds the size limit."""


def expand_path(path: str | os.PathLike[str], *, marker: str = "") -> Path:
    """Replaces a leading `~` or `~user` with the home directory. Raises ValueError if there is no such home directory.

    There is one exception. If the path already exists under a directory that is literally named `~`, the path is returned unchanged, so
    that the existing files stay in use. If a file name is given in `marker`, the exception applies only to a directory that contains that
    file.
    """
    written = Path(path)
    if "\0" in str(written):
        raise ValueError(f"a path cannot contain a NUL character, got {str(written)!r:.80}")
    if not os.fspath(path).startswith("~") or os.path.exists(written / marker):
        return written
    try:
        return written.expanduser()
    except RuntimeError:
        raise ValueError(f"cannot find the home directory {written.parts[0]!r} on this machine; specify the full path") from None


def exists(path: Path) -> bool:
    """Returns False only if the file is missing. `Path.exists` also returns False after other errors, such as a denied permission."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def read_bytes(stream: IO[bytes], *, bytes_max: int) -> bytes:
    """Reads a stream to the end. Raises InputTooLarge as soon as more than `bytes_max` bytes have been read."""
    data = bytearray()
    while chunk := stream.read(CHUNK_BYTES):
        data += chunk
        if len(data) > bytes_max:
            raise InputTooLarge(f"the input is larger than the limit of {format_size(bytes_max, 'precise')}")
        if len(chunk) < CHUNK_BYTES and stream.isatty():  # On a terminal, Ctrl-D ends only one read, so another read would block.
            break
    return bytes(data)


def read_text(path: str | os.PathLike[str], *, bytes_max: int = TEXT_BYTES_MAX) -> str:
    """Reads a text file and decodes it with `decode_text`. Raises OSError, InputTooLarge or ValueError."""
    with open(path, "rb") as file:
        return decode_text(read_bytes(file, bytes_max=bytes_max))


def decode_text(data: bytes) -> str:
    """Decodes UTF-8, UTF-16 or UTF-32, removes byte order marks, and converts CRLF and CR to LF. Raises ValueError for other encodings."""
    # Avoid a loop over the lines, because a node decodes request bodies in its event loop and a body may consist of a million newlines.
    encoding = detect_encoding(data)
    try:
        text = data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        raise _undecodable(error, encoding, 1) from None
    return _BOMS_AFTER_NEWLINE.sub("\n", text.lstrip(_BOM))


def read_lines(stream: IO[bytes], *, line_length_max: int, errors: str = "strict") -> Iterator[str]:
    """Yields the lines of a stream of any length, decoded as `decode_text` would decode them. `errors` is passed to the decoder."""
    buffered = io.BufferedReader(cast(io.RawIOBase, stream), CHUNK_BYTES)
    text = io.TextIOWrapper(buffered, detect_encoding(buffered.peek(4)), errors)
    number = 1
    try:
        while line := text.readline(line_length_max + 1):
            if len(line) > line_length_max:
                raise InputTooLarge(f"line {number} is longer than the limit of {format_size(line_length_max, 'precise')}")
            if line := line.lstrip(_BOM):  # Concatenated files also have byte order marks on later lines.
                yield line
            number += 1
    except UnicodeDecodeError as error:
        raise _undecodable(error, text.encoding, number) from None
    finally:
        if not stream.closed:
            text.detach().detach()  # The stream stays open for its owner.


def _undecodable(error: UnicodeDecodeError, encoding: str, first_line_number: int) -> ValueError:
    number = first_line_number + error.object[: error.start].count(b"\n")
    return ValueError(
        f"line {number} is not valid {encoding.removesuffix('-sig').upper()} (byte 0x{error.object[error.start]:02x}); "
        "the file may be in a legacy code page such as Windows-1252, so save it as UTF-8"
    )
