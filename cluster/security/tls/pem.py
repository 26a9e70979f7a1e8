"""Reads PEM certificate and key files (RFC 7468), including the variants that CAs, text editors and Windows produce. For a file in another
format, the error explains how to convert it.

OpenSSL expects every PEM block to start at the beginning of a line, and silently skips any other block. It also expects the first
certificate in a file to be the leaf. The original file is passed to OpenSSL only if it meets both expectations. Otherwise OpenSSL gets a
normalized copy.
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
lazy from tempfile import TemporaryDirectory

from quorate.inputs.files import read_lines

FILE_BYTES_MAX = 4 << 20
"""The maximum file size. For comparison, the bundle of all public CAs is about 200 KiB."""
CERTIFICATE, KEY = "CERTIFICATE", "PRIVATE KEY"
"""The suffixes of the PEM labels for certificates and keys."""

_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]{1,40})-----([^-]*(?:-[^-]+)*)-----END \1-----")
_PKCS7 = re.compile(rb"\x30.{1,4}\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02", re.DOTALL)
_OTHER_FORMATS = (
    (_PKCS7, "PKCS#7 in DER", "openssl pkcs7 -inform DER -print_certs -in {file} -out {new}"),
    (re.compile(rb"\x30.{1,4}\x02\x01\x03", re.DOTALL), "PKCS#12", "openssl pkcs12 -nodes -in {file} -out {new}"),
    (re.compile(rb"\x30.{1,4}\x02\x01[\x00\x01]", re.DOTALL), "a DER-encoded key", "openssl pkey -inform DER -in {file} -out {new}"),
    (re.compile(rb"\x30[\x81\x82].{1,2}\x30", re.DOTALL), "DER-encoded", "openssl {tool} -inform DER -in {file} -out {new}"),
    (re.compile(rb"\s*LS0tLS1CRUdJTi"), "still Base64-encoded", "base64 -d {file} >{new}"),
)
"""The file formats that are commonly mistaken for PEM. Each entry holds a pattern for the start of the file, a description, and the command
that converts the file to PEM.
"""


class Block(NamedTuple):
    """One certificate, key or other object in a PEM file."""

    label: str
    body: str

    @property
    def text(self) -> str:
        return f"-----BEGIN {self.label}-----\n{self.body}\n-----END {self.label}-----\n"


class PemFile(NamedTuple):
    """A parsed PEM file. It holds the file's PEM blocks, without the surrounding text."""

    path: Path
    content: bytes
    blocks: list[Block]

    @staticmethod
    def read(path: Path, needed: str = "") -> PemFile:
        """Reads a PEM file. The `needed` argument is the kind of block that the file must contain: CERTIFICATE, KEY, or an empty string for
        any kind. If the file is unusable, raises an OSError that explains the cause and the remedy.
        """
        with open(path, "rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
        if len(content) > FILE_BYTES_MAX:
            raise OSError(
                f"{path.name} is larger than {FILE_BYTES_MAX >> 20} MiB, which is too large for a certificate or key file; check the path"
            )
        # The text between the blocks may be in any encoding.
        text = "".join(read_lines(io.BytesIO(content), line_length_max=FILE_BYTES_MAX, errors="replace")).encode("ascii", "replace")
        found = PemFile(path, content, [Block(label.decode(), _unindented(body)) for label, body in _BLOCK.findall(text)])
        if any(map(_is_pkcs7, found.blocks)):
            raise _unconverted(path, "PKCS#7", "openssl pkcs7 -print_certs -in {file} -out {new}")
        if any(r"\n" in block.body for block in found.blocks):
            raise OSError(rf"{path.name} contains \n escapes instead of line breaks, as in JSON; extract the field with `jq -r`")
        if not found.of_kind(needed):
            raise found._missing(needed)
        if text.count(b"-----BEGIN ") > len(found.blocks):
            raise OSError(f"{path.name} has a BEGIN line without a matching END line; copy the whole file again")
        return found

    def of_kind(self, kind: str) -> list[Block]:
        return [block for block in self.blocks if block.label.endswith(kind)]

    def leaf_first(self) -> list[Block]:
        """Returns the certificates, with the leaf certificate before any CA certificates."""
        certificates = self.of_kind(CERTIFICATE)
        return sorted(certificates, key=lambda block: bool(authorities_among([block]))) if certificates[1:] else certificates

    @contextmanager
    def for_openssl(self, blocks: Sequence[Block]) -> Iterator[Path]:
        """Yields the path of a file that OpenSSL can load. The file contains the given PEM blocks in the given order."""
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
            return OSError(f"{self.path.name} contains a {self.blocks[0].label.lower()}, but no {needed.lower()}")
        reason = "has no matching BEGIN and END lines" if self.content.strip() else "is empty"
        return OSError(f"{self.path.name} contains no {needed.lower() or 'certificate'} in PEM format: the file {reason}")


def authorities_among(blocks: Sequence[Block]) -> list[dict[str, object]]:
    """Returns the fields of each CA certificate in the given PEM blocks, in the format of `SSLSocket.getpeercert`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for block in blocks:
        with suppress(ssl.SSLError):  # A corrupt certificate is reported when the file is loaded.
            context.load_verify_locations(cadata=block.text)
    return [dict(fields) for fields in context.get_ca_certs()]


def _unindented(body: bytes) -> str:
    return "\n".join(line.strip() for line in body.decode().strip().splitlines())


def _is_pkcs7(block: Block) -> bool:
    """Detects a PKCS#7 block by its content. The PEM label is not reliable, because Active Directory Certificate Services labels its PKCS#7
    chains as certificates.
    """
    with suppress(ValueError):
        return _PKCS7.match(b64decode(block.body[:32])) is not None
    return False


def _unconverted(path: Path, name: str, command: str) -> OSError:
    file, new = (shlex.quote(str(each)) for each in (path, path.with_name(f"{path.stem}-converted.pem")))
    return OSError(f"{path.name} is {name}; convert it to PEM with `{command.format(file=file, new=new)}`")


@contextmanager
def _private_file(content: bytes) -> Iterator[Path]:
    """Yields the path of a temporary file with this content, because `ssl` loads keys only from files. On Linux the file is kept in memory,
    so no writable disk is needed and no key is left behind.
    """
    if hasattr(os, "memfd_create"):
        with open(os.memfd_create("pem"), "wb", buffering=0) as file:
            file.write(content)
            yield Path(f"/proc/self/fd/{file.fileno()}")
    else:
        with TemporaryDirectory() as directory:
            (path := Path(directory, "copy.pem")).write_bytes(content)
            yield path
