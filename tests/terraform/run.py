"""Runs the Terraform provider for Vault with main.tf. tests/e2e/logins/terraform.rs starts the servers.

    run.py SETUP     a JSON object with the programs, the cluster and the servers of logins

First it manages a cluster. Then it sets up HashiCorp Vault, and takes the same state to a migrated copy.
"""
import base64, json, os, pathlib, shutil, subprocess, sys, tempfile, time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qsl, urlsplit

import requests

HERE = pathlib.Path(__file__).resolve().parent
sys.path += [str(HERE.parent / "compat"), str(HERE.parent / "oidc")]
from browser import visit
from compare import Server, environment

SETUP = json.loads(sys.argv[1])
PLUGINS = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache", "keystead-tests/terraform/plugins")
CALLBACK = "http://localhost:8250/oidc/callback"
START = time.monotonic()

# The resources that may change after a migration, each with the path under which its report must list the cause.
NOT_COPIED = {
    "vault_approle_auth_backend_role_secret_id.s": "auth/approle/role/pay/secret-id",
    "vault_generic_endpoint.u": "auth/userpass/users/ann",
    "vault_jwt_auth_backend.sso": "auth/oidc/config",
    "vault_kubernetes_auth_backend_config.c": "auth/kubernetes/config",
    "vault_ldap_auth_backend.l": "auth/ldap/config",
    "vault_identity_mfa_totp.t": "identity/mfa/",
    "vault_identity_mfa_login_enforcement.t": "identity/mfa/login-enforcement/people",
    "vault_audit.f": "sys/audit/file/",
    "vault_audit_request_header.h": "sys/config/auditing/request-headers",
    "vault_transit_secret_backend_key.conv": "transit/keys/conv",
} | {f'vault_transit_secret_backend_key.k["{name}"]': f"transit/keys/{name}" for name in ("aes256-gcm96", "ed25519", "ecdsa-p256", "rsa-2048")}


def run(command, directory, variables=None, data=None, codes=(0,)):
    done = subprocess.run(command, cwd=directory, env=environment(directory) | (variables or {}), input=data, capture_output=True)
    assert done.returncode in codes, f"{command}:\n{done.stdout.decode()[-3000:]}{done.stderr.decode()}"
    return done.stdout


class Project:
    """A directory with main.tf and its state, and the server that it manages."""

    def __init__(self, directory, address, token, **variables):
        self.directory, self.address, self.token = directory, address, token
        directory.mkdir()
        shutil.copy(HERE / "main.tf", directory)
        certificate = self.openssl("req -x509 -newkey rsa:2048 -nodes -keyout key -subj /CN=web.x").decode()
        (directory / "certificate").write_text(certificate)
        variables |= {"ca": pathlib.Path(SETUP["ca_file"]).read_text(), "client_certificate": certificate,
                      "public_key": self.openssl("pkey -in key -pubout").decode()}
        (directory / "terraform.tfvars.json").write_text(json.dumps(SETUP["servers"] | variables))
        self.tofu("init", f"-plugin-dir={PLUGINS}")

    def variables(self):
        return {"VAULT_ADDR": self.address, "VAULT_TOKEN": self.token, "VAULT_CACERT": SETUP["ca_file"]}

    def openssl(self, line, data=None):
        return run(["openssl", *line.split()], self.directory, data=data)

    def tofu(self, command, *arguments):
        output = run(["tofu", command, "-no-color", *arguments], self.directory, self.variables())
        print(f"{time.monotonic() - START:5.1f} s  {self.directory.name}: {command}", flush=True)
        return output

    def apply(self, *arguments):
        self.tofu("apply", "-auto-approve", *arguments)

    def assert_plan(self, allowed, *arguments):
        """Checks that the plan changes no other resources than the allowed ones."""
        planned = {}
        self.tofu("plan", "-out=plan", *arguments)
        for resource in json.loads(self.tofu("show", "-json", "plan"))["resource_changes"]:
            before, after = (resource["change"][side] or {} for side in ("before", "after"))
            if resource["change"]["actions"] != ["no-op"] and resource["address"] not in allowed:
                planned[resource["address"]] = {name: (before.get(name), value) for name, value in after.items() if before.get(name) != value}
        assert not planned, f"{self.directory.name}: unexpected changes: {json.dumps(planned, indent=1)}"

    def call(self, method, path, **options):
        response = requests.request(method, f"{self.address}/v1/{path}", verify=SETUP["ca_file"], timeout=60, **options)
        assert response.ok, f"{path}: {response.status_code} {response.text}"
        return response.json()

    def read(self, path):
        return self.call("GET", path, headers={"X-Vault-Token": self.token})["data"]

    def jwt(self):
        def encode(data):
            return base64.urlsafe_b64encode(data).rstrip(b"=")
        claims = {"iss": "gitlab", "aud": "vault", "iat": int(time.time()), "exp": int(time.time()) + 600,
                  "user_email": "ann@x", "project_id": "22", "project_path": "pay/api", "ref": "release-1"}
        signed = b".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
        return (signed + b"." + encode(self.openssl("dgst -sha256 -sign key", signed))).decode()

    def assert_logins(self, n):
        """Logs in with each auth method. `n` is the variable of main.tf."""
        def login(path, body, **options):
            return self.call("POST", f"auth/{path}", json=body, **options)["auth"]
        url = self.call("POST", "auth/oidc/oidc/auth_url", json={"redirect_uri": CALLBACK})["data"]["auth_url"]
        code = dict(parse_qsl(urlsplit(visit(url, stop_at=CALLBACK)).query))
        state = json.loads((self.directory / "terraform.tfstate").read_text())
        logins = {
            "approle": (login("approle/login", state["outputs"]["approle"]["value"]), 600 * n),
            "kubernetes": (login("kubernetes/login", {"role": "pay", "jwt": SETUP["pod_jwt"]}), 600 * n),
            "jwt": (login("gitlab/login", {"role": "deploy", "jwt": self.jwt()}), 60 * n),
            "ldap": (login("ldap/login/robert", {"password": "pw-bob"}), 600 * n),
            "oidc": (self.call("GET", "auth/oidc/oidc/callback", params=code)["auth"], 768 * 3600),
        }
        if self.address.startswith("https:"):
            logins["cert"] = (login("cert/login", {}, cert=(self.directory / "certificate", self.directory / "key")), 300 * n)
        for method, (auth, ttl) in logins.items():
            assert (auth["policies"], auth["lease_duration"]) == (["default", "pay"], ttl), (method, auth["policies"], auth["lease_duration"])
        assert login("userpass/login/ann", {"password": "pw"})["mfa_requirement"]
        self.call("GET", "auth/token/lookup-self", headers={"X-Vault-Token": logins["kubernetes"][0]["client_token"]})

    def destroy(self):
        self.tofu("destroy", "-auto-approve")
        assert self.read("sys/auth").keys() == {"token/"} and "apps/" not in self.read("sys/mounts")


def manage(top):
    project = Project(top / "cluster", SETUP["address"], SETUP["token"])
    project.apply()
    project.assert_plan([])
    project.assert_logins(1)
    project.apply("-var=n=2")
    project.assert_plan([], "-var=n=2")
    project.assert_logins(2)
    project.destroy()


def migrate(top):
    servers = []
    try:
        for name in ("vault", "keystead"):
            (top / name).mkdir()
            servers.append(Server(SETUP[name], top / name))
        vault, keystead = servers
        project = Project(top / "migration", vault.url, "root", has_raft=False)
        project.apply()
        project.assert_logins(1)
        project.address = keystead.url
        command = [SETUP["keystead"], "migrate", "vault", f"-from={vault.url}", "-format=json"]
        report = json.loads(run(command, top, project.variables() | {"VAULT_FROM_TOKEN": "root"}, codes=(2,)))
        listed = [item["path"] for item in report["not_copied"]]
        explained = [resource for resource, cause in NOT_COPIED.items() if any(path.startswith(cause) for path in listed)]
        project.assert_plan(explained)
        # Terraform does not see that the token of the reviewer is missing.
        project.apply("-replace=vault_kubernetes_auth_backend_config.c")
        project.assert_plan([])
        project.assert_logins(1)
        project.destroy()
    finally:
        for server in servers:
            server.stop()


assert PLUGINS.exists() and shutil.which("tofu"), "the provider or OpenTofu is not installed: install micromamba for tests/run --all"
os.environ["REQUESTS_CA_BUNDLE"] = SETUP["ca_file"]
with tempfile.TemporaryDirectory() as top, ThreadPoolExecutor() as pool:
    for result in [pool.submit(steps, pathlib.Path(top)) for steps in (manage, migrate)]:
        result.result()
