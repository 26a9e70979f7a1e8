"""Separate hosts on one Linux machine: a network namespace for each, around a router that drops packets as its faults require.

The namespaces have no names and no route to the machine's own network. Only this process and its children, which die with it, refer to
them, so nothing is left behind even after `kill -9`.
"""

import ctypes
import fcntl
import os
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

from benchmarks.processes import BenchError

ROUTER = "router"
BALANCER_ADDRESS = "10.93.0.1"
PACKAGES = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables", "setpriv": "util-linux", "unshare": "util-linux"}
QUEUE_MS = 100
"""How long a packet can wait for a throttled link before it is dropped."""
COMMAND_TIMEOUT_S = 30.0

RULES = """
table ip network {
    chain balancer { type nat hook prerouting priority dstnat; }
    chain firewall { type filter hook forward priority 0; }
    chain faults { type filter hook forward priority 1; }
}
"""

CLONE_NEWNET = 0x4000_0000
TUNSETIFF, IFF_TAP_NO_PI = 0x4004_54CA, 0x1002
_libc = ctypes.CDLL(None, use_errno=True)


def missing_requirement() -> str | None:
    """Returns the reason why this machine cannot build hosts, or None if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need Linux and root privileges"
    if packages := sorted({package for program, package in PACKAGES.items() if not shutil.which(program)}):
        return f"network namespaces need further programs: apt-get install {' '.join(packages)}"
    features = "ip link add type veth && tc qdisc add dev veth0 root tbf rate 1mbit burst 16kb latency 1ms && ip tuntap add mode tap"
    rules = RULES + "add rule ip network balancer ct state new ct mark set numgen inc mod 2 dnat to 10.93.1.2\n"
    done = subprocess.run(["unshare", "--net", "sh", "-c", f"{features} && nft -f -"], input=rules, capture_output=True, text=True)
    return f"this kernel or container cannot build a network of namespaces: {done.stderr.strip()}" if done.returncode else None


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _open_namespace() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


class Hosts:
    """The hosts with the given names, for the duration of a `with` block. `delays_ms` delays a host's link in each direction."""

    def __init__(self, names: Sequence[str], directory: Path, *, delays_ms: Mapping[str, float]) -> None:
        self.directory = directory
        self.addresses = {name: f"10.93.{number}.2" for number, name in enumerate(names, 1)}
        self._delays_ms = delays_ms
        self._namespaces: dict[str, int] = {}
        self._firewall_mark = 0
        """The firewall sets this mark on a new connection, and passes only the connections that have it."""
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with self._stack as stack:
            self._add_namespace(ROUTER)
            self._set("ipv4/ip_forward", 1)
            self.run(ROUTER, "nft -f -", RULES)
            self.forget_connections()
            self._set("netfilter/nf_conntrack_tcp_loose", 0)
            for name in self.addresses:
                self._add_namespace(name)
                self._connect(name)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @contextmanager
    def entered(self, host: str) -> Iterator[None]:
        """Moves the calling thread to a host. The sockets, threads and processes that it creates meanwhile stay there."""
        with self._returning():
            _check(_libc.setns(self._namespaces[host], CLONE_NEWNET))
            yield

    def run(self, host: str, command: str, text: str = "") -> None:
        """Runs a command on a host, with `text` as its input."""
        with self.entered(host):
            done = subprocess.run(command.split(), input=text, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
        if done.returncode != 0:
            raise BenchError(f"{command} failed on {host}: {done.stderr}")

    def spawn(self, host: str, command: Sequence[str | Path], *, descriptors: Sequence[int] = ()) -> subprocess.Popen[bytes]:
        """Starts a process that runs until the hosts are removed. Its output goes to HOST.log."""
        with self.entered(host), (self.directory / f"{host}.log").open("ab") as log:
            words = ["setpriv", "--pdeathsig", "KILL", *command]
            process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=descriptors)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def drop(self, host: str, others: Sequence[str], condition: str = "") -> None:
        """Silently drops the packets between a host and the others that meet an nftables condition, in both directions."""
        pairs = ", ".join(f"{host} . {other}, {other} . {host}" for other in others)
        self.run(ROUTER, "nft -f -", f"add rule ip network faults iifname . oifname {{ {pairs} }} {condition} drop")

    def lose(self, host: str, others: Sequence[str], *, percent: int) -> None:
        self.drop(host, others, f"numgen random mod 100 < {percent}")

    def limit_packet_size(self, host: str, others: Sequence[str], *, size_bytes: int) -> None:
        """Creates an MTU black hole, which drops larger packets without an ICMP message."""
        self.drop(host, others, f"ip length > {size_bytes}")

    def heal(self) -> None:
        """Ends the faults that drop packets."""
        self.run(ROUTER, "nft flush chain ip network faults")

    def throttle(self, host: str, *, mbit_per_s: float) -> None:
        """Limits the bandwidth of a host's link in each direction."""
        for side, device in ((host, "uplink"), (ROUTER, host)):
            self.run(side, f"tc qdisc replace dev {device} root tbf rate {mbit_per_s}mbit burst 16kb latency {QUEUE_MS}ms")

    def forget_idle_connections(self, *, after_s: int) -> None:
        """Makes the router's stateful firewall forget a connection that has had no packet for so long."""
        self._set("netfilter/nf_conntrack_tcp_timeout_established", after_s)

    def forget_connections(self) -> None:
        """Restarts the router's stateful firewall, which silently drops the packets of connections whose start it has not seen."""
        self._firewall_mark += 1
        rules = f"ct state new ct mark set {self._firewall_mark}", f"ct mark {self._firewall_mark} accept", "meta l4proto tcp drop"
        lines = ["flush chain ip network firewall", *(f"add rule ip network firewall {rule}" for rule in rules)]
        self.run(ROUTER, "nft -f -", "\n".join(lines))

    def balance(self, client: str, servers: Sequence[str]) -> None:
        """Sends connections to `BALANCER_ADDRESS` to the servers in turn, and drops all other packets of the client."""
        turns = ", ".join(f"{index} : {self.addresses[server]}" for index, server in enumerate(servers))
        rule = f"ip daddr {BALANCER_ADDRESS} dnat to numgen inc mod {len(servers)} map {{ {turns} }}"
        self.run(ROUTER, "nft -f -", f"add rule ip network balancer {rule}")
        self.drop(client, [name for name in self.addresses if name != client], "ct status ! dnat")

    @contextmanager
    def _returning(self) -> Iterator[None]:
        origin = _open_namespace()
        try:
            yield
        finally:
            _check(_libc.setns(origin, CLONE_NEWNET))
            os.close(origin)

    def _add_namespace(self, name: str) -> None:
        with self._returning():
            _check(_libc.unshare(CLONE_NEWNET))
            self._namespaces[name] = _open_namespace()
        self._stack.callback(os.close, self._namespaces[name])
        self.run(name, "ip link set lo up")

    def _set(self, setting: str, value: int) -> None:
        with self.entered(ROUTER):
            Path("/proc/sys/net", setting).write_text(str(value))

    def _connect(self, host: str) -> None:
        """Links the host's device `uplink` to a device of the router that has the host's name."""
        if host in self._delays_ms:
            taps = self._open_tap(host, "uplink"), self._open_tap(ROUTER, host)
            program = Path(__file__).with_name("delay_line.py")
            self.spawn(ROUTER, [sys.executable, "-P", program, *map(str, (self._delays_ms[host], *taps))], descriptors=taps)
        else:
            self.run(ROUTER, f"ip link add name {host} type veth peer name uplink netns /proc/{os.getpid()}/fd/{self._namespaces[host]}")
        gateway = self.addresses[host].removesuffix("2") + "1"
        # Without segmentation offload, a loss or a size limit applies to the packets that a wire would carry.
        for side, device, address in ((ROUTER, host, gateway), (host, "uplink", self.addresses[host])):
            self.run(side, "ip -batch -", f"link set dev {device} gso_max_segs 1 up\naddress add {address}/24 dev {device}")
        # CUBIC is the default of most distributions. BBR, which a machine may have instead, hardly slows down for losses.
        self.run(host, f"ip route add default via {gateway} congctl cubic")

    def _open_tap(self, host: str, device: str) -> int:
        with self.entered(host):
            tap = os.open("/dev/net/tun", os.O_RDWR)
            self._stack.callback(os.close, tap)
            fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", device.encode(), IFF_TAP_NO_PI))
        return tap
