"""A user-space switch that delays frames, for kernels without ``sch_netem``.

:class:`analysis.fidelity.real_links.links.Hosts` runs ``relay.py SECONDS PORT ...`` at real-time priority in the
switch's namespace. The relay prints ``ready``, then forwards each frame to its destination port after the delay. The
ports' token buckets still limit the rate. Frames keep their ``struct virtio_net_hdr``, which preserves segmentation and
checksum offload.
"""

from __future__ import annotations

import select
import socket
import sys
import time
from collections import deque

_ALL = 0x0003  # ETH_P_ALL
_PACKET = 263  # SOL_PACKET
_IGNORE_OUTGOING, _VNET_HEADER = 23, 15
_BUFFER = 64 * 2**20
#: size of struct virtio_net_hdr; the destination and source MAC addresses follow
_HEADER = 10
#: largest batch of frames, including its header
_LONGEST = 2**16 + 64


def main() -> None:
    delay = float(sys.argv[1])
    ports = [_port(name) for name in sys.argv[2:]]
    at: dict[bytes, socket.socket] = {}
    held: deque[tuple[float, socket.socket, bytes]] = deque()
    print("ready", flush=True)
    while True:
        wait = None if not held else max(0.0, held[0][0] - time.perf_counter())
        for port in select.select(ports, [], [], wait)[0]:
            while True:
                try:
                    frame = port.recv(_LONGEST)
                except BlockingIOError:
                    break
                due = time.perf_counter() + delay
                at[frame[_HEADER + 6 : _HEADER + 12]] = port
                known = at.get(frame[_HEADER : _HEADER + 6])
                held.extend((due, other, frame) for other in ([known] if known else ports) if other is not port)
        now = time.perf_counter()
        while held and held[0][0] <= now:
            _, port, frame = held.popleft()
            port.send(frame)


def _port(name: str) -> socket.socket:
    port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ALL))
    port.setsockopt(_PACKET, _VNET_HEADER, 1)
    port.setsockopt(_PACKET, _IGNORE_OUTGOING, 1)
    for size in (33, 32):  # SO_RCVBUFFORCE, SO_SNDBUFFORCE: queued frames count against the sender's buffer
        port.setsockopt(socket.SOL_SOCKET, size, _BUFFER)
    port.bind((name, 0))
    port.setblocking(False)
    return port


if __name__ == "__main__":
    main()
