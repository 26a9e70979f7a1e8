"""Reads certificate and key files as authorities, editors and Windows save them (RFC 7468), and explains those that are not PEM.

OpenSSL silently skips a block that does not begin a line, and takes the first certificate of a file for the holder's own. So it reads a
file directly only if that is already in the right form, and otherwise a copy that is.
"""

import io
import os
import re
import shlex
import ssl
from base64 import b64decode
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from quorate.inputs.files import read_lines

FILE_BYTES_MAX = 4 << 20
"""The bundle of all public authorities has about 200 KiB."""
CERTIFICATE, KEY = "CERTIFICATE", "PRIVATE KEY"
"""The endings of the labels of such blocks."""

_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]{1,40})-----([^-]*(?:-[^-]+)*)-----END \1-----")
_PKCS7 = re.compile(rb"\x30.{1,4}\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02", re.DOTALL)
_OTHER_FORMATS = (
    (_PKCS7, "PKCS#7 in DER", "openssl pkcs7 -inform DER -print_certs -in {file} -out {new}"),
    (re.compile(rb"\x30.{1,4}\x02\x01\x03", re.DOTALL), "PKCS#12", "openssl pkcs12 -nodes -in {file} -out {new}"),
    (re.compile(rb"\x30.{1,4}\x02\x01[\x00\x01]", re.DOTALL), "a key in DER", "openssl pkey -inform DER -in {file} -out {new}"),
    (re.compile(rb"\x30[\x81\x82].{1,2}\x30", re.DOTALL), "in DER", "openssl {tool} -inform DER -in {file} -out {new}"),
    (re.compile(rb"\s*LS0tLS1CRUdJTi"), "still encoded in Base64", "base64 -d {file} >{new}"),
)
"""The beginning of a file, the name of its format, and the command that converts it."""


class Block(NamedTuple):
    """One certificate, key or other object of a PEM file."""

    label: str
    body: str

    @property
    def text(self) -> str:
        return f"-----BEGIN {self.label}-----\n{self.body}\n-----END {self.label}-----\n"


class PemFile(NamedTuple):
    """The blocks of one file, without the text around them."""

    path: Path
    content: bytes
    blocks: list[Block]

    @staticmethod
    def read(path: Path, needed: str = "") -> "PemFile":
        """Raises OSError with the cause and the remedy unless the file holds what is `needed`: a CERTIFICATE, a KEY, or any block."""
        with open(path, "rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
        if len(content) > FILE_BYTES_MAX:
            raise OSError(f"{path.name} is larger than {FILE_BYTES_MAX >> 20} MiB, so it is not a certificate or a key")
        # The text between the blocks may be in any encoding.
        text = "".join(read_lines(io.BytesIO(content), line_length_max=FILE_BYTES_MAX, errors="replace")).encode("ascii", "replace")
        found = PemFile(path, content, [Block(label.decode(), _unindented(body)) for label, body in _BLOCK.findall(text)])
        if any(map(_is_pkcs7, found.blocks)):
            raise _unconverted(path, "PKCS#7", "openssl pkcs7 -print_certs -in {file} -out {new}")
        if any(r"\n" in block.body for block in found.blocks):
            raise OSError(rf"{path.name} has \n in place of line ends, as JSON does; extract the field with `jq -r`")
        if not found.of_kind(needed):
            raise found._missing(needed)
        if text.count(b"-----BEGIN ") > len(found.blocks):
            raise OSError(f"{path.name} has a BEGIN line without its END line; copy the whole file again")
        return found

    def of_kind(self, kind: str) -> list[Block]:
        return [block for block in self.blocks if block.label.endswith(kind)]

    def holder_first(self) -> list[Block]:
        """Returns the certificates, with the holder's own in front of those of authorities."""
        certificates = self.of_kind(CERTIFICATE)
        return sorted(certificates, key=lambda block: bool(authorities_among([block]))) if certificates[1:] else certificates

    @contextmanager
    def for_openssl(self, blocks: Sequence[Block]) -> Iterator[Path]:
        """Yields a file in which OpenSSL finds these blocks in this order."""
        wanted = "".join(block.text for block in blocks).encode()
        if (b"\n" + wanted) in b"\n" + self.content.replace(b"\r\n", b"\n") + b"\n" and self.path.is_file():
            yield self.path
        else:
            with _private_file(wanted) as copy:
                yield copy

    def _missing(self, needed: str) -> OSError:
        for beginning, name, command in _OTHER_FORMATS:
            if beginning.match(self.content):
                return _unconverted(self.path, name, command.replace("{tool}", "pkey" if needed == KEY else "x509"))
        if self.blocks:
            return OSError(f"{self.path.name} holds no {needed.lower()}, but a {self.blocks[0].label.lower()}")
        why = "has no matching BEGIN and END lines" if self.content.strip() else "is empty"
        return OSError(f"{self.path.name} holds no {needed.lower() or 'certificate'} in PEM: it {why}")


def authorities_among(blocks: Sequence[Block]) -> list[dict[str, object]]:
    """Returns the fields of those certificates that may sign others, in the form of `SSLSocket.getpeercert`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for block in blocks:
        with suppress(ssl.SSLError):  # a damaged certificate is reported when the file is loaded
            context.load_verify_locations(cadata=block.text)
    return [dict(fields) for fields in context.get_ca_certs()]


def _unindented(body: bytes) -> str:
    return "\n".join(line.strip() for line in body.decode().strip().splitlines())


def _is_pkcs7(block: Block) -> bool:
    """Active Directory Certificate Services labels its PKCS#7 chains as certificates."""
    with suppress(ValueError):
        return _PKCS7.match(b64decode(block.body[:32])) is not None
    return False


def _unconverted(path: Path, name: str, command: str) -> OSError:
    file, new = (shlex.quote(str(each)) for each in (path, path.with_name(f"{path.stem}-converted.pem")))
    return OSError(f"{path.name} is {name}; convert it to PEM with `{command.format(file=file, new=new)}`")


@contextmanager
def _private_file(content: bytes) -> Iterator[Path]:
    """`ssl` loads keys only from files. On Linux this one stays in memory, so it needs no writable disk and leaves no key there."""
    if hasattr(os, "memfd_create"):
        with open(os.memfd_create("pem"), "wb", buffering=0) as file:
            file.write(content)
            yield Path(f"/proc/self/fd/{file.fileno()}")
    else:
        from tempfile import TemporaryDirectory

        with TemporaryDirectory() as directory:
            (path := Path(directory, "copy.pem")).write_bytes(content)
            yield path
