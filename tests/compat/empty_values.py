#!/usr/bin/env python3
"""Compares what an empty value means in Keystead and in HashiCorp Vault, for every field of every auth method.

    empty_values.py [--vault BIN] [--keystead BIN] [--ldap JSON] [ENDPOINT...]

Tools such as Terraform send "", 0, false, [] or {} for the fields that the user has left out. Vault's help names the
fields. Each one gets its empty value in a new object, and in an object in which it had another value. The status,
the object that is read back, and the result of a login are compared. Exit code: 0 if only ACCEPTED differs.
"""
import argparse, base64, fnmatch, http.client, http.server, json, os, pathlib, shutil, subprocess, sys, tempfile, threading, time
from concurrent.futures import ThreadPoolExecutor

from compare import Server

# Patterns of "ENDPOINT FIELD CASE: WHAT". A pattern that matches no difference is an error.
ACCEPTED = [
    # Options that Keystead lacks or cannot enforce are refused, unless they are empty.
    *(f"{field} {case}: write" for case in ("filled", "changed", "null") for field in (
        "*/r alias_metadata", "ldap/config password_policy", "ldap/config rotation_policy")),
    *(f"{field} {case}: write" for case in ("filled", "changed", "null", "text") for field in (
        "cert/config enable_*", "cert/certs/r ocsp_enabled", "jwt/config unsupported_critical_cert_extensions",
        "jwt/role/r max_age")),
    # Vault refuses these empty values. Keystead keeps the old value, or uses the default.
    *(f"{field} {case}: write" for case in ("new", "changed", "null") for field in (
        "approle/role/r role_id", "*/role/r bound_claims_type", "ldap/config tls_m??_version")),
    *(f"token/roles/r token_type {case}: write" for case in ("new", "changed")),
    *(f"{field} {case}: write" for case in ("changed", "null") for field in (
        "cert/certs/r certificate", "kubernetes/role/r alias_name_source")),
    # These settings have no effect, so each value is accepted.
    "approle/role/r local_secret_ids *: write",
    "cert/config ocsp_cache_size *: write",
    # A duration that is null keeps its value, as in all other fields of Vault. And Vault shows an empty map as null.
    "cert/certs/r lease null: *ttl",
    "ldap/config *_timeout null: *_timeout",
    "*/role/r *claim* null: *claim*",
    # Vault does not enforce this restriction.
    "token/roles/r token_no_default_policy filled: login",
]

EMPTY = {"string": "", "integer": 0, "boolean": False, "array": [], "object": {}, "duration": 0}
FILLED = {"string": "a", "integer": 5, "boolean": True, "array": ["a"], "object": {"a": "b"}, "duration": 600}


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class ApiServer(http.server.BaseHTTPRequestHandler):
    """An API server of Kubernetes for which each token belongs to shop/web."""

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        user = {"username": "system:serviceaccount:shop:web", "uid": "1"}
        status = {"authenticated": True, "user": user, "audiences": ["a"]}
        body = json.dumps({"status": status, "metadata": {"uid": "1"}}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST

    def log_message(self, *_):
        pass


def methods(work, ldap):
    """Returns the objects and the login of each auth method, and values for fields that need a special one."""
    def openssl(line, data=None):
        return subprocess.run(["openssl", *line.split()], cwd=work, input=data, capture_output=True, check=True).stdout
    certificate = openssl("req -x509 -newkey rsa:2048 -nodes -keyout key -subj /CN=a").decode().strip()
    public_key = openssl("pkey -in key -pubout").decode().strip()
    claims = {"iss": "a", "sub": "a", "aud": ["a"], "a": "b", "iat": int(time.time()), "exp": int(time.time()) + 3600,
              "kubernetes.io": {"namespace": "shop", "serviceaccount": {"name": "web", "uid": "1"}}}
    signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
    login = ("login", {"role": "r", "jwt": f"{signed}.{encode(openssl('dgst -sha256 -sign key', signed.encode()))}"})
    api = http.server.ThreadingHTTPServer(("127.0.0.1", 0), ApiServer)
    threading.Thread(target=api.serve_forever, daemon=True).start()
    cidrs = ["127.0.0.0/8"]
    filled = {
        "token_type": "service", "token_bound_cidrs": cidrs, "bound_cidrs": cidrs, "secret_id_bound_cidrs": cidrs,
        "bound_cidr_list": cidrs, "pem_keys": [public_key], "alias_name_source": "serviceaccount_name",
        "bound_service_account_namespace_selector": '{"matchLabels":{"a":"b"}}', "bound_claims_type": "glob",
        "jwt_supported_algs": ["RS256"], "oidc_response_mode": "form_post", "oidc_response_types": ["code"],
        "provider_config": {"provider": "azure"}, "tls_min_version": "tls11", "tls_max_version": "tls13",
        "dereference_aliases": "always", "userfilter": "(uid={{.Username}})", "groupfilter": "(memberUid={{.Username}})",
        "certificate": certificate, "schema": "ad", "rotation_url": "ldap://a", "path_suffix": "abc",
        "required_extensions": ["1.2.3:a"], "allowed_metadata_extensions": ["1.2.3"], "max_age": 3600,
        "password_hash": "$2a$05$" + "a" * 21 + "e" + "a" * 30 + "e",
    }
    return filled, {
        "userpass": ({"users/r": {"password": "p"}}, ("login/r", {"password": "p"})),
        "approle": ({"role/r": {"role_id": "r", "bind_secret_id": False, "secret_id_bound_cidrs": cidrs}},
                    ("login", {"role_id": "r"})),
        "cert": ({"config": {}, "certs/r": {"certificate": certificate}}, None),
        "jwt": ({"config": {"jwt_validation_pubkeys": [public_key]},
                 "role/r": {"role_type": "jwt", "user_claim": "sub", "bound_audiences": ["a"], "bound_subject": "a"}}, login),
        "oidc": ({"role/r": {"user_claim": "sub", "allowed_redirect_uris": ["http://a"]}}, None),
        "kubernetes": ({"config": {"kubernetes_host": f"http://127.0.0.1:{api.server_port}", "kubernetes_ca_cert": certificate},
                        "role/r": {"bound_service_account_names": ["web"], "bound_service_account_namespaces": ["shop"]}}, login),
        "ldap": ({"config": ldap or {}, "groups/dev": {"policies": ["dev"]}, "users/ana": {"policies": ["ana"]}},
                 ldap and ("login/ana", {"password": "pw-ana"})),
        "token": ({"roles/r": {}}, ("create/r", {"policies": ["a"]})),
    }


class Client:
    def __init__(self, server):
        self.mounted_for = None
        self.connection = http.client.HTTPConnection(server.address, timeout=60)

    def call(self, method, path, body=None):
        self.connection.request(method, f"/v1/{path}", body if body is None else json.dumps(body), {"X-Vault-Token": "root"})
        response = self.connection.getresponse()
        return response.status, json.loads(response.read() or "{}")

    def fields(self, method, path):
        """Returns the fields of an endpoint with their types."""
        self.call("POST", f"sys/auth/{method}", {"type": method})
        schemas = self.call("GET", f"auth/{method}/{path}?help=1")[1]["openapi"]["components"]["schemas"]
        return {name: "duration" if field.get("format") == "duration" else field["type"]
                for schema in schemas.values() for name, field in schema.get("properties", {}).items()}

    def run(self, method, objects, login, path, writes):
        """Writes a new object at `path`. Returns what a client sees afterwards, and the last error."""
        mount = "token" if method == "token" else "m"
        # Only a new mount removes a configuration.
        if method != "token" and (path == "config" or self.mounted_for != (method, path)):
            self.mounted_for = (method, path)
            self.call("DELETE", "sys/auth/m")
            self.call("POST", "sys/auth/m", {"type": method})
            for other in objects.keys() - {path}:
                self.call("POST", f"auth/m/{other}", objects[other])
        else:
            self.call("DELETE", f"auth/{mount}/{path}")
        for body in writes:
            status, answer = self.call("POST", f"auth/{mount}/{path}", objects[path] | body)
            if status >= 400:
                return {"write": f"{writes.index(body) + 1} is refused"}, answer
        seen = self.call("GET", f"auth/{mount}/{path}")[1]["data"] | {"write": "accepted"}
        if login:
            answer = self.call("POST", f"auth/{mount}/{login[0]}", login[1])[1]
            names = ("policies", "lease_duration", "renewable", "token_type", "num_uses", "orphan", "metadata")
            seen["login"] = answer.get("auth") and {name: answer["auth"][name] for name in names} or "refused"
        return seen, answer.get("errors")


def cases(fields, filled, base):
    """Yields the name of each case, and the fields that its writes send in addition to `base`."""
    yield "nothing new", [{}]
    for name, kind in sorted(fields.items()):
        yield f"{name} new", [{name: EMPTY[kind]}]
        before = {name: base.get(name) or filled.get(name, FILLED[kind])}
        yield f"{name} filled", [before]
        yield f"{name} changed", [before, {name: EMPTY[kind]}]
        if name != "token_type":  # With null in this field, Vault closes the connection.
            yield f"{name} null", [before, {name: None}]
        # The command line sends `name=` as an empty string, also for other types.
        if kind not in ("string", "object"):
            yield f"{name} text", [before, {name: ""}]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keystead", default="target/debug/keystead")
    parser.add_argument("--vault", default=os.environ.get("KEYSTEAD_TESTS_VAULT") or shutil.which("vault"))
    parser.add_argument("--ldap", type=json.loads, help="configuration for a directory with the user ana, password pw-ana")
    parser.add_argument("endpoints", nargs="*", default=["*"], help="patterns such as jwt/*")
    args = parser.parse_args()
    used, compared, different, servers = set(), 0, 0, []
    with tempfile.TemporaryDirectory() as top, ThreadPoolExecutor(2) as pool:
        try:
            for name in ("vault", "keystead"):
                (work := pathlib.Path(top, name)).mkdir()
                servers.append(Server(pathlib.Path(getattr(args, name)).resolve(), work))
            clients = [Client(server) for server in servers]
            filled, all_methods = methods(top, args.ldap)
            for method, (objects, login) in all_methods.items():
                for path, base in objects.items():
                    if not any(fnmatch.fnmatch(f"{method}/{path}", pattern) for pattern in args.endpoints):
                        continue
                    for case, writes in cases(clients[0].fields(method, path), filled, base):
                        results = pool.map(lambda client: client.run(method, objects, login, path, writes), clients)
                        (theirs, their_error), (ours, our_error) = results
                        compared += 1
                        names = ["write"] if theirs["write"] != ours["write"] else sorted(theirs.keys() | ours.keys())
                        for name in names:
                            old, new = (json.dumps(seen.get(name, "<absent>"), sort_keys=True) for seen in (theirs, ours))
                            what = f"{method}/{path} {case}: {name}"
                            rules = [rule for rule in ACCEPTED if old != new and fnmatch.fnmatch(what, rule)]
                            used.update(rules)
                            if old != new and not rules:
                                different += 1
                                print(f"{what}\n   vault:    {old} {their_error or ''}\n   keystead: {new} {our_error or ''}")
        finally:
            for server in servers:
                server.stop()
    unused = [rule for rule in ACCEPTED if rule not in used and args.endpoints == ["*"] and args.ldap]
    print(f"{compared} cases, {different} differences, unused patterns: {unused}")
    sys.exit(1 if different or unused else 0)


if __name__ == "__main__":
    main()
