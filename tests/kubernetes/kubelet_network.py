"""The network of the pods: a bridge without a route to the outside, addresses, and a caching DNS server."""

import socket
import struct
import subprocess
import threading
import time

from chart_control_plane import HOST, NAMESPACE, Api, Json

# For this long, the name of a restarted pod has its former address. Half as long as in CoreDNS, but longer
# than a restart.
DNS_CACHE_S = 15
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
SLICES = f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices"


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


class Network:
    def __init__(self) -> None:
        # For the names of network namespaces.
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
        ip("link set lo up")
        ip("link add pods address 02:00:00:00:00:01 type bridge")
        ip(f"address add {HOST}/24 dev pods")
        ip("link set pods up")
        self.lock = threading.Lock()
        # The last bytes of free addresses, each with the name of its last pod.
        self.free = [(number, "") for number in range(250, 1, -1)]

    def attach(self, pod: str, namespace: str) -> str:
        """Creates a network namespace. It gets the address that another pod has released last, so that
        cached names often lead to the wrong node."""
        with self.lock:
            entry = next(entry for entry in reversed(self.free) if entry[1] != pod)
            self.free.remove(entry)
        number = entry[0]
        address = f"{HOST.removesuffix('.1')}.{number}"
        ip(f"netns add {namespace}")
        # Neighbors remember the hardware address that belongs to an IP address.
        hardware = f"02:00:00:00:00:{number:02x}"
        ip(f"link add pod{number} type veth peer name eth0 netns {namespace} address {hardware}")
        ip(f"link set pod{number} master pods up")
        for command in ["link set lo up", "link set eth0 up", f"address add {address}/24 dev eth0"]:
            ip(f"-netns {namespace} {command}")
        return address

    def detach(self, pod: str, namespace: str, address: str) -> None:
        number = int(address.rpartition(".")[2])
        ip(f"link delete pod{number}")
        ip(f"netns delete {namespace}")
        with self.lock:
            self.free.append((number, pod))


def addresses_of(name: str, slices: list[Json]) -> list[str]:
    """The ready endpoints of a Service, or the one with a host name. This also stands in for kube-proxy."""
    found = []
    for endpoints in slices:
        service = f"{endpoints['metadata']['labels']['kubernetes.io/service-name']}.{DOMAIN}"
        for endpoint in endpoints["endpoints"] or []:
            if endpoint["conditions"]["ready"] and name in (service, f"{endpoint.get('hostname')}.{service}"):
                found += endpoint["addresses"]
    return found


class Dns:
    """Answers from EndpointSlices. It also caches that a name does not exist."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self.cache: dict[str, tuple[float, list[str]]] = {}
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((HOST, 53))
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self) -> None:
        while True:
            query, sender = self.socket.recvfrom(512)
            self.socket.sendto(self.answer(query), sender)

    def answer(self, query: bytes) -> bytes:
        labels, end = [], 12
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode())
            end += 1 + length
        addresses = self.resolve(".".join(labels))
        flags = 0x8580 if addresses else 0x8583
        is_for_ipv4 = query[end + 1 : end + 3] == b"\0\1"
        record = struct.pack("!HHHIH", 0xC00C, 1, 1, DNS_CACHE_S, 4)
        records = [record + socket.inet_aton(address) for address in addresses if is_for_ipv4]
        header = query[:2] + struct.pack("!HHHHH", flags, 1, len(records), 0, 0)
        return header + query[12 : end + 5] + b"".join(records)

    def resolve(self, name: str) -> list[str]:
        if name not in self.cache or self.cache[name][0] < time.monotonic():
            self.cache[name] = (time.monotonic() + DNS_CACHE_S, addresses_of(name, self.api.items(SLICES)))
        return self.cache[name][1]
