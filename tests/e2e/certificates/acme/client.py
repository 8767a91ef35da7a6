"""An ACME client that can also send wrong requests. Its requests go to all nodes in turn."""

import base64
import hashlib
import hmac
import http.client
import ipaddress
import itertools
import json
import os
import ssl
import threading
import time

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.serialization import Encoding

# The address of a load balancer, whose work `send` does.
BASE = "https://vault.example.internal/v1/"
NODES = [os.environ[name].removeprefix("https://") for name in ("VAULT_ADDR", "OTHER_STANDBY", "LEADER")]
TLS = ssl.create_default_context(cafile=os.environ["VAULT_CACERT"])
turns, connections = itertools.count(), threading.local()


def send(method, url, body=None, headers=None):
    node = NODES[next(turns) % len(NODES)]
    connection = vars(connections).setdefault(node, http.client.HTTPSConnection(node, context=TLS, timeout=60))
    connection.request(method, "/v1/" + url.removeprefix(BASE), body, headers or {})
    response = connection.getresponse()
    response.body = response.read()
    response.json = json.loads(response.body) if response.body.startswith(b"{") else {}
    response.problem = response.json.get("type", "").partition("urn:ietf:params:acme:error:")[2]
    return response


def vault(method, url, **fields):
    response = send(method, url, json.dumps(fields) if fields else None, {"X-Vault-Token": os.environ["VAULT_TOKEN"]})
    assert response.status < 300, response.body
    return response.json.get("data")


def post(url, message):
    return send("POST", url, json.dumps(message), {"Content-Type": "application/jose+json"})


def eventually(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the time is over"
        time.sleep(0.2)


def b64(value):
    if not isinstance(value, bytes):
        value = json.dumps(value).encode()
    return base64.urlsafe_b64encode(value).rstrip(b"=").decode()


def digest(text):
    return hashlib.sha256(text.encode()).digest()


def jws(header, payload, sign):
    header, payload = b64({name: value for name, value in header.items() if value is not None}), b64(payload)
    return {"protected": header, "payload": payload, "signature": b64(sign(f"{header}.{payload}".encode()))}


def new_key():
    return ec.generate_private_key(ec.SECP256R1())


def alt_name(name):
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def csr(*names, key=None, subject="", more_names=(), extensions=()):
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name.from_rfc4514_string(subject))
    for extension in [x509.SubjectAlternativeName([*map(alt_name, names), *more_names]), *extensions]:
        builder = builder.add_extension(extension, critical=False)
    return {"csr": b64(builder.sign(key or new_key(), hashes.SHA256()).public_bytes(Encoding.DER))}


class Client:
    def __init__(self, directory, key=None):
        self.directory, self.key, self.kid = f"{BASE}{directory}/acme/", key or new_key(), None
        point = self.key.public_key().public_numbers()
        x, y = (b64(number.to_bytes(32, "big")) for number in (point.x, point.y))
        self.jwk = {"crv": "P-256", "kty": "EC", "x": x, "y": y}

    def url(self, resource):
        return resource if resource.startswith(BASE) else self.directory + resource

    def nonce(self):
        return send("HEAD", self.url("new-nonce")).headers["Replay-Nonce"]

    def sign(self, message):
        numbers = utils.decode_dss_signature(self.key.sign(message, ec.ECDSA(hashes.SHA256())))
        return b"".join(number.to_bytes(32, "big") for number in numbers)

    def message(self, resource, payload=b"", **changes):
        signer = {"kid": self.kid} if self.kid else {"jwk": self.jwk}
        header = {"alg": "ES256", "url": self.url(resource), "nonce": self.nonce(), **signer, **changes}
        return jws(header, payload, self.sign)

    def post(self, resource, payload=b"", **changes):
        return post(self.url(resource), self.message(resource, payload, **changes))

    def binding(self, eab):
        key = base64.urlsafe_b64decode(eab["key"] + "==")
        header = {"alg": "HS256", "kid": eab["id"], "url": self.url("new-account")}
        return {"externalAccountBinding": jws(header, self.jwk, lambda text: hmac.digest(key, text, "sha256"))}

    def register(self, eab=None):
        response = self.post("new-account", self.binding(eab) if eab else {})
        assert response.status == 201, response.body
        self.kid = response.headers["Location"]
        return self

    def try_order(self, *names):
        types = {x509.DNSName: "dns", x509.IPAddress: "ip"}
        identifiers = [{"type": types[type(alt_name(name))], "value": name} for name in names]
        return self.post("new-order", {"identifiers": identifiers})

    def order(self, *names):
        response = self.try_order(*names)
        assert response.status == 201, response.body
        return {**response.json, "url": response.headers["Location"]}

    def challenge(self, order, kind="http-01", index=0):
        """Returns a challenge, with its key authorization as `answer`."""
        [found] = [one for one in self.post(order["authorizations"][index]).json["challenges"] if one["type"] == kind]
        thumbprint = b64(digest(json.dumps(self.jwk, separators=(",", ":"))))
        return {**found, "answer": f"{found['token']}.{thumbprint}"}

    def finalize(self, order, request):
        response = self.post(order["finalize"], request)
        assert response.status == 200, response.body
        leaf, issuer = x509.load_pem_x509_certificates(self.post(response.json["certificate"]).body)
        leaf.verify_directly_issued_by(issuer)
        return leaf

    def revoke(self, certificate, **fields):
        return self.post("revoke-cert", {"certificate": b64(certificate.public_bytes(Encoding.DER)), **fields})
