"""Creates the network namespaces east and west, 100 ms apart, and runs a command beside them.

Start it in new network and mount namespaces. The command reaches both sites without a delay. While
the file /run/cut exists, packets between the sites are dropped. Not every kernel has netem, so
they pass through this process.
"""
import fcntl
import os
import queue
import struct
import subprocess
import sys
import threading
import time

ONE_WAY_S = 0.05
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000


def create_site(name, own, other):
    """Returns the device on which the site 10.78.OWN.1 sends to the other site."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wan", IFF_TUN | IFF_NO_PI))
    subprocess.run(["sh", "-ec", f"""
        ip netns add {name}
        ip link set wan netns {name}
        ip link add {name} up type veth peer name lan netns {name}
        ip address add 10.78.{own}.2/24 dev {name}
        nsenter --net=/run/netns/{name} sh -ec '
            for link in lo lan wan; do ip link set $link up; done
            ip address add 10.78.{own}.1/24 dev lan
            ip route add 10.78.{other}.0/24 dev wan src 10.78.{own}.1'
        printf '#!/bin/sh\\nexec nsenter --net=/run/netns/{name} "%s" "$@"' "$KEYSTEAD" >/run/keystead-{name}
        chmod +x /run/keystead-{name}
    """], check=True)
    return device


def receive(device, packets):
    while True:
        packets.put((os.read(device, 65536), time.monotonic() + ONE_WAY_S))


def deliver(device, packets):
    while True:
        packet, due = packets.get()
        time.sleep(max(0, due - time.monotonic()))
        if not os.path.exists("/run/cut"):
            os.write(device, packet)


subprocess.run("mount -t tmpfs none /run && ip link set lo up", shell=True, check=True)
east, west = create_site("east", 1, 2), create_site("west", 2, 1)
for source, target in (east, west), (west, east):
    packets = queue.SimpleQueue()
    threading.Thread(target=receive, args=(source, packets), daemon=True).start()
    threading.Thread(target=deliver, args=(target, packets), daemon=True).start()
sys.exit(subprocess.run(sys.argv[1:]).returncode)
