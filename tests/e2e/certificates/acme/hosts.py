"""The DNS, HTTP and HTTPS servers that challenges reach. They listen on all addresses of the namespace."""

import datetime
import http.server
import ipaddress
import socket
import socketserver
import ssl
import struct
import threading

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from client import new_key

A, TXT, AAAA = 1, 16, 28
# By name: its addresses, of which each answer has the next one. Other names have 10.9.0.1.
addresses = {}
# By name: its TXT records.
texts = {}
# By the last part of a path: a body, a URL for a redirect, or a function that returns one of them.
pages = {}
# The addresses at which connections have arrived.
reached = set()


def answer(query, max_bytes):
    labels, end = [], 12
    while query[end]:
        labels.append(query[end + 1 : end + 1 + query[end]].decode())
        end += 1 + query[end]
    name, kind = ".".join(labels), query[end + 2]
    values = [bytes([len(text)]) + text.encode() for text in texts.get(name, []) if kind == TXT]
    known = addresses.get(name, ["10.9.0.1"])
    if known and kind == (AAAA if ":" in known[0] else A):
        values = [ipaddress.ip_address(known.pop(0) if known[1:] else known[0]).packed]
    records = [struct.pack(">HHHIH", 0xC00C, kind, 1, 0, len(value)) + value for value in values]
    flags, records = (0x8380, []) if sum(map(len, records)) > max_bytes else (0x8180, records)
    return query[:2] + struct.pack(">5H", flags, 1, len(records), 0, 0) + query[12 : end + 5] + b"".join(records)


class UdpDns(socketserver.DatagramRequestHandler):
    def handle(self):
        self.wfile.write(answer(self.packet, 400))


class TcpDns(socketserver.StreamRequestHandler):
    def handle(self):
        reply = answer(self.rfile.read(int.from_bytes(self.rfile.read(2), "big")), 60000)
        self.wfile.write(struct.pack(">H", len(reply)) + reply)


class Web(http.server.BaseHTTPRequestHandler):
    tls = None

    def setup(self):
        address, port, *_ = self.request.getsockname()
        reached.add(address.removeprefix("::ffff:"))
        if port == 443:
            self.request = Web.tls.wrap_socket(self.request, server_side=True)
        super().setup()

    def do_GET(self):
        page = pages.get(self.path.rsplit("/")[-1], "")
        page = page() if callable(page) else page
        self.send_response_only(302 if "/" in page else 200 if page else 404)
        if "/" in page:
            self.send_header("Location", page)
        self.send_header("Content-Length", len(page))
        self.end_headers()
        self.wfile.write(page.encode())


class TcpServer(socketserver.ThreadingTCPServer):
    address_family, daemon_threads, request_queue_size = socket.AF_INET6, True, 128

    def handle_error(self, *_):
        """The vault closes connections as soon as it has seen enough."""


def self_signed(key, extensions=(), serial=1):
    name, now = x509.Name.from_rfc4514_string("CN=test"), datetime.datetime.now()
    builder = x509.CertificateBuilder(name, name, key.public_key(), serial, now, now + datetime.timedelta(days=1))
    for extension, is_critical in extensions:
        builder = builder.add_extension(extension, is_critical)
    return builder.sign(key, hashes.SHA256())


def serve_certificate(protocol, extensions=()):
    key = new_key()
    with open("host.pem", "wb") as file:
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        file.write(self_signed(key, extensions).public_bytes(Encoding.PEM))
    Web.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    Web.tls.load_cert_chain("host.pem")
    Web.tls.set_alpn_protocols([protocol])


def start():
    servers = [TcpServer(("::", port), handler) for port, handler in [(53, TcpDns), (80, Web), (443, Web)]]
    for server in [*servers, socketserver.UDPServer(("127.0.0.1", 53), UdpDns)]:
        threading.Thread(target=server.serve_forever, daemon=True).start()
