"""Stand-ins for Azure Key Vault, Google Cloud KMS, and their issuers of tokens, at the real addresses.

They follow the documentation of the services. seals.py checks them with Vault and with Google's client.
"""

import base64
import json
import logging
import os
import threading
import time

from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from flask import Flask, request
from harness import create_certificate, run, write
from werkzeug.serving import make_server

LOGIN = "https://login.microsoftonline.com"
GOOGLE_KEY = "projects/p/locations/global/keyRings/ring/cryptoKeys/unseal"
OAEP = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)
# The certificate of an application in Azure. Its key is also that of a service account of Google.
CLIENT_PEM = run(*"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=client -keyout -".split())
CLIENT = x509.load_pem_x509_certificate(CLIENT_PEM.encode())
app = Flask(__name__)


class Service:
    """The versions of one key, the valid tokens, and a fault that a test has caused."""

    def __init__(self, new_key):
        self.new_key, self.versions, self.tokens, self.fault, self.caller = new_key, [new_key()], {}, None, None

    def rotate(self):
        self.versions.append(self.new_key())

    def issue(self, caller):
        token = "hunter2-" + os.urandom(8).hex()
        self.tokens[f"Bearer {token}"] = caller
        return {"access_token": token, "expires_in": 3600, "token_type": "Bearer"}

    def authenticate(self):
        while self.fault == "slow":
            time.sleep(0.1)
        # A request without a token must not affect one that runs beside it.
        if caller := self.tokens.get(request.headers.get("Authorization")):
            self.caller = caller
        return caller


azure = Service(lambda: rsa.generate_private_key(65537, 2048))
google = Service(lambda: AESGCM(os.urandom(32)))


def decode(text):
    return base64.urlsafe_b64decode(text + "==")


def verify(jwt):
    header, claims, signature = jwt.split(".")
    signed, header, claims = f"{header}.{claims}".encode(), json.loads(decode(header)), json.loads(decode(claims))
    paddings = {"RS256": padding.PKCS1v15(), "PS256": padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.AUTO)}
    CLIENT.public_key().verify(decode(signature), signed, paddings[header["alg"]], hashes.SHA256())
    assert float(claims["exp"]) > time.time() and claims["aud"] == request.base_url
    return header, claims


@app.get("/common/discovery/instance")
@app.get("/tenant/v2.0/.well-known/openid-configuration")
def azure_discovery():
    return {
        "tenant_discovery_endpoint": f"{LOGIN}/tenant/v2.0/.well-known/openid-configuration",
        "authorization_endpoint": f"{LOGIN}/tenant/oauth2/v2.0/authorize",
        "token_endpoint": f"{LOGIN}/tenant/oauth2/v2.0/token",
        "issuer": f"{LOGIN}/tenant/v2.0",
    }


@app.post("/tenant/oauth2/v2.0/token")
def azure_token():
    form = request.form
    assert (form["grant_type"], form["client_id"]) == ("client_credentials", "client")
    assert "https://vault.azure.net/.default" in form["scope"].split()
    if form.get("client_secret") == "hunter2 &+=":
        return azure.issue("secret")
    if form.get("client_assertion_type") != "urn:ietf:params:oauth:client-assertion-type:jwt-bearer":
        return {"error": "invalid_client", "error_description": "AADSTS7000215: Invalid client secret. Trace ID: 1"}, 401
    if form["client_assertion"] == "hunter2-pod":
        return azure.issue("workload")
    header, claims = verify(form["client_assertion"])
    name, digest = ("x5t", hashes.SHA1()) if "x5t" in header else ("x5t#S256", hashes.SHA256())
    assert decode(header[name]) == CLIENT.fingerprint(digest) and claims["sub"] == "client" and claims["jti"]
    return azure.issue("certificate")


@app.get("/metadata/identity/oauth2/token")
def azure_managed_identity():
    if request.headers.get("Metadata") != "true":
        return {"error": "invalid_request"}, 400
    assert request.args["resource"] == "https://vault.azure.net" and request.args["api-version"] == "2018-02-01"
    return azure.issue(request.args.get("client_id") or request.args.get("msi_res_id") or "machine")


@app.get("/msi/token")
def azure_app_service():
    assert request.headers["X-Identity-Header"] == "hunter2" and request.args["api-version"] == "2019-08-01"
    return azure.issue("app") | {"expires_on": str(int(time.time()) + 3600)}


@app.route("/keys/<path:path>", methods=["GET", "POST"])
def azure_key(path):
    def error(status, code, message=""):
        challenge = f'Bearer authorization="{LOGIN}/tenant", resource="https://vault.azure.net"'
        return {"error": {"code": code, "message": message}}, status, {"WWW-Authenticate": challenge}

    if not azure.authenticate():
        return error(401, "Unauthorized")
    if azure.fault:
        disabled = (403, "Forbidden", "Operation is not allowed on a disabled key.")
        return error(*{"denied": (403, "Forbidden"), "disabled": disabled, "down": (503, "")}[azure.fault])
    name, *rest = filter(None, path.split("/"))
    version = int(rest[0]) if len(rest) == 2 else len(azure.versions)
    key, kid = azure.versions[version - 1], f"https://{request.host}/keys/{name}/{version:032}"
    if name != "unseal" or not key:
        return error(404, "KeyNotFound")
    if request.method == "GET":
        return {"key": {"kid": kid, "kty": "RSA"}}
    assert request.json["alg"] == "RSA-OAEP-256" and request.args["api-version"]
    try:
        value = {"wrapkey": key.public_key().encrypt, "unwrapkey": key.decrypt}[rest[-1]](decode(request.json["value"]), OAEP)
    except ValueError:
        return error(400, "BadParameter")
    return {"kid": kid, "value": base64.urlsafe_b64encode(value).decode().rstrip("=")}


@app.post("/token")
def google_token():
    form = request.form
    if form["grant_type"] == "urn:ietf:params:oauth:grant-type:jwt-bearer":
        header, claims = verify(form["assertion"])
        if (header["kid"], claims["iss"]) == ("1", "node@p.example") and "/auth/cloud" in claims["scope"]:
            return google.issue("service_account")
    elif (form["grant_type"], form["refresh_token"], form["client_secret"]) == ("refresh_token", "hunter2", "hunter2"):
        return google.issue("authorized_user")
    return {"error": "invalid_grant"}, 400


@app.get("/subject")
def google_subject():
    return {"token": request.headers["Subject"]}


@app.post("/v1/token")
def google_exchange():
    assert request.form["grant_type"] == "urn:ietf:params:oauth:grant-type:token-exchange"
    assert (request.form["subject_token"], request.form["audience"]) == ("hunter2-pod", "pool")
    return google.issue("external_account")


@app.post("/v1/projects/-/serviceAccounts/node@p.example:generateAccessToken")
def google_impersonation():
    assert google.authenticate() == "external_account" and request.json["scope"]
    return {"accessToken": google.issue("impersonated")["access_token"], "expireTime": "2100-01-01T00:00:00Z"}


@app.get("/computeMetadata/v1/instance/service-accounts/<_account>/")
@app.get("/computeMetadata/v1/instance/service-accounts/<_account>/token")
def google_metadata(_account):
    assert request.headers["Metadata-Flavor"] == "Google"
    return google.issue("machine") | {"email": "node@p.example", "scopes": []}


@app.post("/v1/<path:name>:<any(encrypt, decrypt):operation>")
def google_key(name, operation):
    def error(code, status):
        return {"error": {"code": code, "status": status, "message": status.lower()}}, code

    if not google.authenticate():
        return error(401, "UNAUTHENTICATED")
    if google.fault:
        faults = {"denied": (403, "PERMISSION_DENIED"), "disabled": (400, "FAILED_PRECONDITION"), "down": (503, "UNAVAILABLE")}
        return error(*faults[google.fault])
    if name != GOOGLE_KEY:
        return error(404, "NOT_FOUND")
    if operation == "encrypt":
        nonce = bytes([len(google.versions)]) + os.urandom(11)
        blob = nonce + google.versions[-1].encrypt(nonce, decode(request.json["plaintext"]), None)
        return {"name": f"{name}/cryptoKeyVersions/{nonce[0]}", "ciphertext": base64.b64encode(blob).decode()}
    blob = decode(request.json["ciphertext"])
    if not (key := google.versions[blob[0] - 1]):
        return error(400, "FAILED_PRECONDITION")
    try:
        return {"plaintext": base64.b64encode(key.decrypt(blob[:12], blob[12:], None)).decode()}
    except InvalidTag:
        return error(400, "INVALID_ARGUMENT")


def start():
    hosts = ["login.microsoftonline.com", "keys.vault.azure.net"]
    hosts += [f"{name}.googleapis.com" for name in ("cloudkms", "oauth2", "sts", "iamcredentials")]
    create_certificate(*hosts)
    lines = f"127.0.0.1 localhost {' '.join(hosts)}\n169.254.169.254 metadata.google.internal\n"
    run("mount", "--bind", write("hosts", lines), "/etc/hosts")
    os.environ.update(SSL_CERT_FILE="/run/ca.pem", SSL_CERT_DIR="/nosuch", REQUESTS_CA_BUNDLE="/run/ca.pem")
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    for host, port, tls in [("127.0.0.1", 443, ("tls.pem", "tls.key")), ("169.254.169.254", 80, None)]:
        server = make_server(host, port, app, threaded=True, ssl_context=tls)
        threading.Thread(target=server.serve_forever, daemon=True).start()
