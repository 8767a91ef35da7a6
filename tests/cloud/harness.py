"""Servers for tests that run in their own network, mount and process namespaces.

tests/e2e/seal/clouds.rs creates the namespaces. All processes and files end with them.
"""

import itertools
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import requests

assert os.getpid() == 1, "run `cargo test --test e2e seal::clouds`"
KEYSTEAD, WORK = os.environ["KEYSTEAD"], Path("/run")
RECOVERY = {"recovery_shares": 1, "recovery_threshold": 1}
SHAMIR = {"secret_shares": 1, "secret_threshold": 1}
numbers = itertools.count(11)


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, **options)
    assert done.returncode == 0, done
    return done.stdout


def write(name, content):
    path = WORK / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return str(path)


def wait(what, condition):
    deadline, last = time.monotonic() + 90, None
    while time.monotonic() < deadline:
        try:
            if last := condition():
                return last
        except (OSError, AssertionError) as error:
            last = error
        time.sleep(0.1)
    raise AssertionError(f"timeout: {what}: {last}")


def contains(text, *parts):
    assert all(part in " ".join(text.split()) for part in parts), f"{parts} not in {text}"
    return True


def block(title, **keys):
    return title + " {\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()) + "}\n"


class Node:
    """A server with an address of its own, on port 8200."""

    token = ""

    def __init__(self, program=KEYSTEAD, tls=False):
        self.program, self.tls, self.ip, self.process = program, tls, f"10.0.0.{next(numbers)}", None
        self.name = f"n{self.ip}"
        (WORK / self.name).mkdir(mode=0o700)

    @property
    def url(self):
        return f"{'https' if self.tls else 'http'}://{self.ip}:8200"

    def configure(self, seals="", join="", **variables):
        tls = {"tls_cert_file": "/run/tls.pem", "tls_key_file": "/run/tls.key"} if self.tls else {"tls_disable": True}
        text = f"""
            api_addr = "{self.url}"
            cluster_addr = "https://{self.ip}:8201"
            disable_mlock = true
            log_level = "debug"
            storage "raft" {{ path = "/run/{self.name}"\n node_id = "{self.name}"\n {join} }}
        """ + block('listener "tcp"', address=f"{self.ip}:8200", **tls)
        self.config, self.variables = "-config=" + write(f"{self.name}.hcl", text + seals), os.environ | variables
        return self

    def start(self, *settings, **variables):
        self.stop()
        self.configure(*settings, **variables)
        with open(f"{self.name}.log", "a") as log:
            self.process = subprocess.Popen([self.program, "server", self.config], env=self.variables, stdout=log, stderr=log)
        wait("the start", lambda: self.process.poll() is not None or self.status())
        assert self.process.poll() is None, self.log()
        return self

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()

    def log(self):
        return Path(f"{self.name}.log").read_text()

    def cli(self, *arguments):
        variables = self.variables | {"VAULT_ADDR": self.url, "VAULT_TOKEN": Node.token}
        done = subprocess.run([self.program, *arguments], env=variables, capture_output=True, text=True, input="")
        return done.stdout + done.stderr

    def call(self, method, path, **body):
        headers = {"X-Vault-Token": Node.token}
        return requests.request(method, f"{self.url}/v1/{path}", json=body or None, headers=headers, verify=False, timeout=90)

    def ok(self, method, path, **body):
        response = self.call(method, path, **body)
        assert response.ok, response.text
        return response.json() if response.content else True

    def status(self):
        return self.ok("GET", "sys/seal-status")

    def init(self, **body):
        keys = self.ok("PUT", "sys/init", **body)
        Node.token = keys["root_token"]
        return keys

    def serves(self):
        wait(f"{self.name} serves", lambda: self.ok("GET", "auth/token/lookup-self"))

    def logs(self, text):
        wait(text, lambda: text in self.log())


def main(tests):
    """Runs the function that the command line names. All secrets of the tests contain `hunter2`."""
    try:
        tests[sys.argv[1]](*sys.argv[2:])
        assert not [log for log in WORK.glob("n*.log") if "hunter2" in log.read_text()], "a log has a secret"
    except BaseException:
        for log in sorted(WORK.glob("*.log")):
            print(log, *[line for line in log.read_text().splitlines() if "DEBUG" not in line][-8:], sep="\n")
        raise


run("mount", "-t", "tmpfs", "tmpfs", WORK)
os.chdir(WORK)
os.environ["HOME"] = str(WORK)
run("ip", "link", "set", "lo", "up")
run("ip", "address", "add", "10.0.0.1/24", "dev", "lo")
run("ip", "address", "add", "169.254.169.254/32", "dev", "lo")
requests.packages.urllib3.disable_warnings()


def create_certificate(*names):
    run(KEYSTEAD, "tls", "ca", "-out-dir=.")
    names = [f"-dns={name}" for name in names]
    run(KEYSTEAD, "tls", "cert", "-ca=ca.pem", "-ca-key=ca-key.pem", "-out=tls.pem", "-key-out=tls.key", *names)
