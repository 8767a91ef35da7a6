#!/usr/bin/env python3
"""Compares how Keystead and HashiCorp Vault read each form of a value, for the fields of the engines and of sys/.

    input_forms.py [--vault BIN] [--keystead BIN] [ENDPOINT...]

Clients send one value in many forms: "5" for 5, "a,b" for a list, [] for an empty map, null for a field that is not
set. Vault's help names the fields. Each one gets each form in a new object, and each empty form also in an object in
which it had another value. Whatever Vault accepts, Keystead must accept and read back in the same way.
Exit code: 0 if only the patterns of input_forms.accepted differ. empty_values.py does this for the auth methods.
"""
import argparse, contextlib, fnmatch, itertools, json, os, pathlib, re, shutil, subprocess, sys, tempfile
from concurrent.futures import ThreadPoolExecutor

from compare import Server
from empty_values import EMPTY, FILLED, Client

HELLO = "aGVsbG8="
# Values for the fields that need a special one, by a pattern of their name.
SPECIAL = {
    "*_servers": ["http://a"], "*_points": ["http://a"], "issuing_certificates": ["http://a"], "*_oids": ["1.2.3"],
    "policy_identifiers": ["1.2.3"], "*other_sans": ["1.2.3;UTF8:a"], "ip_sans": ["10.0.0.1"], "*_ip_ranges": ["10.0.0.0/8"],
    "cn_validations": ["email"], "key_usage": ["DigitalSignature"], "ext_key_usage": ["ServerAuth"], "key_bits": 384,
    "*cidr_list": "10.0.0.0/8", "*_version": 1, "auto_rotate_period": 7200, "digits": 8, "skew": 1, "context": HELLO,
    "allowed_user_key_lengths": {"rsa": 2048}, "*_lease_ttl": "600", "listing_visibility": "unauth", "bits": 128,
    "partial_failure_response_code": 207,
}
# Fields of responses that differ between any two servers. Only their presence is compared.
RANDOM = re.compile(r".*(_time|_id|accessor|uuid|_key|token|_chain|expiration)|id|keys|certificate|issuing_ca|csr|serial_number"
                    r"|ciphertext|plaintext|signature|hmac|random_bytes|running_.*|versions|key|default")


def endpoints(csr, ssh_key):
    """Returns for each engine the writes that prepare a mount, and its endpoints.

    An endpoint is a path, the required fields, and the path to read back: "" for the same, None for the response.
    `{n}` is a new name for each case. An endpoint that is read back and has no such name gets a new mount instead.
    """
    ca = {"common_name": "a", "key_type": "ec"}
    connection = {"plugin_name": "postgresql-database-plugin", "connection_url": "host=a", "verify_connection": False}
    ssh_role = {"key_type": "ca", "allow_user_certificates": True, "allowed_users": "*", "default_user": "a"}
    otp_role = {"key_type": "otp", "default_user": "a", "cidr_list": "10.0.0.0/8"}
    return {
        "kv-v2": ({}, [("config", {}, ""), ("data/{n}", {"data": {"a": "b"}}, ""), ("metadata/{n}", {"max_versions": 3}, ""),
                       *((f"{action}/a", {"versions": [1]}, None) for action in ("delete", "undelete", "destroy"))]),
        "transit": ({"keys/k": {}, "keys/s": {"type": "ed25519"}}, [
            ("keys/{n}", {}, ""), ("keys/k/config", {}, "keys/k"), ("config/keys", {}, ""), ("datakey/plaintext/k", {}, None),
            ("encrypt/k", {"plaintext": HELLO}, None), ("random", {}, None),
            *((path, {"input": HELLO}, None) for path in ("sign/s", "hmac/k", "hash"))]),
        "pki": ({"root/generate/internal": ca, "roles/r": {"allow_any_name": True, "key_type": "ec", "ttl": "1h"}}, [
            ("roles/{n}", {"key_type": "ec"}, ""), ("issue/r", {"common_name": "a"}, None), ("sign/r", {"csr": csr}, None),
            ("sign-verbatim", {"csr": csr, "ttl": "1h"}, None), ("root/sign-intermediate", {"csr": csr, "ttl": "1h"}, None),
            *((f"{kind}/generate/internal", ca, "config/keys") for kind in ("root", "intermediate")), ("issuer/default", {}, ""),
            *((f"config/{name}", {}, "") for name in ("urls", "crl", "cluster", "acme", "auto-tidy"))]),
        "ssh": ({"config/ca": {"key_type": "ed25519"}, "roles/r": ssh_role, "roles/o": otp_role}, [
            ("roles/{n}", ssh_role, ""), ("roles/otp{n}", otp_role, ""), ("sign/r", {"public_key": ssh_key}, None),
            ("creds/o", {"ip": "10.0.0.1"}, None)]),
        "totp": ({}, [("keys/{n}", {"generate": True, "issuer": "a", "account_name": "a", "qr_size": 0}, "")]),
        "database": ({}, [("config/{n}", connection, ""), ("roles/{n}", {"db_name": "a"}, "")]),
        "identity": ({"oidc/key/a": {"algorithm": "ES256"}}, [
            ("entity/name/{n}", {}, ""), ("group/name/{n}", {}, ""), ("oidc/key/{n}", {"algorithm": "ES256"}, ""),
            ("oidc/role/{n}", {"key": "a", "ttl": 60}, "")]),
        "auth/token": ({}, [("create", {"policies": ["a"]}, None)]),
        "sys": ({}, [
            ("mounts/{n}", {"type": "kv"}, ""), ("auth/{n}", {"type": "userpass"}, ""), ("mounts/m/tune", {}, ""),
            ("policies/acl/{n}", {"policy": "#"}, ""), ("quotas/rate-limit/{n}", {"rate": 9000, "path": "secret/"}, ""),
            ("config/cors", {"allowed_origins": ["a"]}, ""), ("config/auditing/request-headers/{n}", {}, ""),
            ("audit/{n}", {"type": "file", "options": {"file_path": "discard", "skip_test": "true"}}, None), ("rotate/config", {}, None),
            ("quotas/config", {}, None), ("capabilities-self", {"paths": ["a"]}, None), ("tools/random", {}, None),
            ("tools/hash", {"input": HELLO}, None), ("leases/revoke", {"lease_id": "a/b"}, None)]),
    }


def forms(kind, value):
    """Returns the empty forms of a type, and the forms of a value."""
    empty = [EMPTY.get(kind, 0), None] + {"string": [], "array": ["", {}], "object": ["", []]}.get(kind, [""])
    if isinstance(value, bool):
        return empty, [True, "true", 1, "0"]
    if isinstance(value, int):
        return empty, [value, str(value)] + ([f"{value}s", float(value)] if kind == "duration" else [])
    if isinstance(value, list):
        return empty, [value, value[0], f"{value[0]}, {value[0]}"]
    if isinstance(value, dict):
        return empty, [value, [value], [f"{name}={item}" for name, item in value.items()]]
    return empty, [value, 600]


def cases(fields, base, has_state):
    for name, kind in sorted(fields.items()):
        special = next((value for pattern, value in SPECIAL.items() if fnmatch.fnmatch(name, pattern)), None)
        value = base.get(name) or special or FILLED.get(kind, 5)
        empty, filled = forms(kind, value)
        for form in empty + filled:
            yield f"{name}={json.dumps(form)[:24]} new", [{name: form}]
        for form in empty if has_state else []:
            yield f"{name}={json.dumps(form)} changed", [{name: value}, {name: form}]


def without_random(data):
    return {name: bool(value) if RANDOM.fullmatch(name) else without_random(value) if isinstance(value, dict) else value
            for name, value in data.items()}


class EngineClient(Client):
    def mount(self, engine, setup):
        """Prepares a new mount, and returns its path."""
        is_built_in = engine in ("identity", "sys", "auth/token")
        self.call("DELETE", "sys/mounts/m?force=true")
        self.call("POST", "sys/mounts/m", {"type": "kv" if is_built_in else engine})
        # Vault prepares this engine in the background.
        assert engine != "kv-v2" or any(self.call("GET", "m/config")[0] == 200 for _ in range(10_000))
        mount = engine if is_built_in else "m"
        for path, body in setup.items():
            assert self.call("POST", f"{mount}/{path}", body)[0] < 300, path
        return mount

    def write(self, path, read, bodies):
        """Returns what a client sees after the writes, or the error of the one that was refused."""
        for body in bodies:
            status, answer = self.call("POST", path, body)
            if status >= 400:
                return f"{status} {answer.get('errors')}"
        answer = self.call("GET", read)[1] if read else answer
        return without_random(answer.get("auth") or answer.get("data") or {})


class Differences:
    """Prints the differences that no pattern accepts. In a pattern, only `*` and `|` are special."""

    def __init__(self, file):
        lines = pathlib.Path(__file__).with_name(file).read_text().splitlines()
        word = lambda text: "(" + re.escape(text).replace(r"\*", ".*").replace(r"\|", "|") + ")"
        self.patterns = {line: re.compile(" ".join(map(word, line.split()))) for line in lines if line and line[0] != "#"}
        self.unused, self.cases, self.count = set(self.patterns), 0, 0

    def compare(self, case, theirs, ours):
        """Compares two results. A text is a refusal. Keystead may accept what Vault refuses."""
        self.cases += 1
        if isinstance(theirs, str):
            return
        if isinstance(ours, str):
            return self.add(f"{case} refused", ours)
        for name, value in theirs.items():
            # Go shows an empty list or map as null in some places.
            if ours.get(name) != value and (value or ours.get(name)):
                self.add(f"{case} {name}", f"vault {value!r}, keystead {ours.get(name)!r}")

    def add(self, what, details):
        accepting = {line for line, pattern in self.patterns.items() if pattern.fullmatch(what)}
        self.unused -= accepting
        if not accepting:
            self.count += 1
            print(f"{what}: {details}")

    def exit(self, is_complete=True):
        unused = sorted(self.unused) if is_complete else []
        print(f"{self.cases} cases, {self.count} differences, unused patterns: {unused}")
        sys.exit(1 if self.count or unused else 0)


def arguments(description):
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keystead", default="target/debug/keystead")
    parser.add_argument("--vault", default=os.environ.get("KEYSTEAD_TESTS_VAULT") or shutil.which("vault"))
    return parser


@contextlib.contextmanager
def both_servers(args):
    """Yields a directory, and a function that calls its argument with a client of Vault and with one of Keystead."""
    with tempfile.TemporaryDirectory() as top, ThreadPoolExecutor(2) as pool, contextlib.ExitStack() as servers:
        clients = []
        for name in ("vault", "keystead"):
            (work := pathlib.Path(top, name)).mkdir()
            server = Server(pathlib.Path(getattr(args, name)).resolve(), work)
            servers.callback(server.stop)
            clients.append(EngineClient(server))
        yield pathlib.Path(top), lambda action: list(pool.map(action, clients))


def compare_endpoint(both, differences, engine, setup, endpoint, names):
    path, base, read = endpoint
    mount = both(lambda client: client.mount(engine, setup))[0]
    document = both(lambda client: client.call("GET", f"{mount}/{path.format(n='n')}?help=1"))[0][1]["openapi"]
    fields = {name: "duration" if field.get("format") == "duration" else field["type"]
              for title, schema in document["components"]["schemas"].items() if title.endswith("Request")
              for name, field in schema.get("properties", {}).items()}
    assert fields, path

    def run(name, writes):
        def on(client):
            if read is not None and "{n}" not in path:
                client.mount(engine, {} if "config/" in path + read else setup)
            own = f"{mount}/{path.format(n=name)}"
            seen = client.write(own, own if read == "" else read and f"{mount}/{read}", [base | body for body in writes])
            if "{n}" in path and engine == "sys":
                client.call("DELETE", f"{own}?force=true")
            return seen
        return both(on)

    # What differs even without a field is reported once.
    usual = run(next(names), [{}])
    assert not any(isinstance(seen, str) for seen in usual), (path, usual)
    differences.compare(f"{engine}/{path} nothing new", *usual)
    for case, writes in cases(fields, base, read is not None and "generate" not in path):
        theirs, ours = run(next(names), writes)
        if isinstance(theirs, dict) and isinstance(ours, dict):
            theirs = {name: value for name, value in theirs.items() if [value, ours.get(name)] != [seen.get(name) for seen in usual]}
        differences.compare(f"{engine}/{path} {case}", theirs, ours)
    for name in ("a-", ".a", "a%20b", "a@b", "a:b") if "{n}" in path else ():
        differences.compare(f"{engine}/{path} name={name} new", *({"accepted": isinstance(seen, dict)} for seen in run(name, [{}])))


def main():
    parser = arguments(__doc__)
    parser.add_argument("endpoints", nargs="*", default=["*"], help="patterns such as pki/*")
    args, differences = parser.parse_args(), Differences("input_forms.accepted")
    names = (f"n{number}" for number in itertools.count())
    with both_servers(args) as (work, both):
        request = "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -subj /CN=a"
        csr = subprocess.run(request.split(), cwd=work, check=True, capture_output=True, text=True).stdout
        ssh_key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAINdamAGCsQq31Uv+08lkBzoO4XLz2qYjJa8CGmj3B1Ea"
        for engine, (setup, all_endpoints) in endpoints(csr, ssh_key).items():
            for endpoint in all_endpoints:
                if any(fnmatch.fnmatch(f"{engine}/{endpoint[0]}", pattern) for pattern in args.endpoints):
                    compare_endpoint(both, differences, engine, setup, endpoint, names)
    differences.exit(args.endpoints == ["*"])


if __name__ == "__main__":
    main()
